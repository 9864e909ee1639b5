"""Agrees on the values that a function has read without getting them as arguments."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

from hora.errors import MismatchError
from hora.torch.divided.checks.fingerprints import text_digest
from hora.torch.divided.checks.model_state import ModelState
from hora.torch.divided.gradients.crossings import Captured, Exit, RankWeights
from hora.torch.divided.gradients.leaf_gradients import without_optimizer
from hora.torch.divided.gradients.rank_weights import current_rank_weights
from hora.torch.divided.gradients.reach import Reach
from hora.torch.divided.gradients.weak_tensors import WeakTensors


class Facts(NamedTuple):
    """A section of the header. Each field is one rank's number, or those of all ranks."""

    earlier: Any  # the digest of the crossings of earlier calls
    has_others: Any  # this field and the next two are those of Captured
    has_checkpoint: Any
    has_unreduced: Any
    has_weight: Any  # this field and the next are those of RankWeights
    has_loader: Any


class Captures:
    """What one call has read on this rank.

    Attributes:
        own: The numbers that the rank sends.
    """

    def __init__(self, reach: Reach, state: ModelState) -> None:
        self._reach = reach
        self._state = state
        leaves = (
            [*reach.leaves, *state.trainable_tensors()] if reach.has_checkpoint else reach.leaves
        )
        self._weights = current_rank_weights()
        self.own = Facts(
            text_digest(repr(sorted((each.owner.number, each.index) for each in reach.earlier))),
            reach.has_others,
            reach.has_checkpoint,
            bool(leaves and without_optimizer(leaves)),
            self._weights.has_weight,
            self._weights.has_loader,
        )

    def agree(self, gathered: Facts) -> Captured:
        """Returns what the backward pass needs, given the numbers of all ranks."""
        if len(set(gathered.earlier)) > 1:
            raise MismatchError(
                "data_parallel: the function uses the result of an earlier divided call on some "
                "ranks only, and has not got it as an argument. Pass it as an argument, with the "
                "item None in in_dims if every part needs all of its rows"
            )
        for crossing in self._reach.earlier:
            if isinstance(crossing, Exit):
                crossing.averages = True
        has_others, has_checkpoint = any(gathered.has_others), any(gathered.has_checkpoint)
        weights = RankWeights(
            any(gathered.has_weight), any(gathered.has_loader), self._weights.weights_set
        )
        captured = Captured(self._reach.leaves, has_others, has_checkpoint, rank_weights=weights)
        if len(gathered.has_unreduced) == 1 or not any(gathered.has_unreduced):
            return captured
        # The script may keep a result, and thus this tuple, for longer than the models.
        tensors = self._reach.without_new(self._state.trainable_tensors())
        readable = WeakTensors(tensors, self._reach.leaves)
        ddp_models = list(map(weakref.ref, self._state.ddp_models()))
        return captured._replace(has_unreduced=True, readable=readable, ddp_models=ddp_models)
