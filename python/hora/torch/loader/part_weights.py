"""Passes the sizes of the ranks' parts to the optimizers of a wrapped loader."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch

from hora._internal.script_warnings import warn
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.loader.passes import Pass
from hora.torch.optimizer.activity import activity
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer

# The pass from which each optimizer has its weight.
_sources: weakref.WeakKeyDictionary[DistributedOptimizer, weakref.ref[Pass]]
_sources = weakref.WeakKeyDictionary()


class PartWeights:
    """Holds the optimizers weakly, so that a loader does not keep a replaced one alive."""

    def __init__(self, optimizers: Sequence[DistributedOptimizer]) -> None:
        self._references = list(map(weakref.ref, optimizers))
        self._process_set = optimizers[0].process_set if optimizers else global_process_set

    def __reduce__(self) -> tuple[Any, ...]:
        return PartWeights, (self._optimizers(),)

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that divide the batches. An elastic state may move an optimizer to others."""
        for optimizer in self._optimizers()[:1]:
            self._process_set = optimizer.process_set
        return self._process_set

    def apply(self, current: Pass | None) -> None:
        """Sets the weight of the pass's latest batch. None removes the weight."""
        part = current.latest if current is not None else None
        for optimizer in self._optimizers():
            source = _sources.pop(optimizer, None)
            if current is not None:
                _check_same_division(source() if source else None, current)
                _sources[optimizer] = weakref.ref(current)
            optimizer._set_part_size(None if part is None or part.is_equal else part.size)

    def _optimizers(self) -> list[DistributedOptimizer]:
        return [each for reference in self._references if (each := reference()) is not None]


def check_weighted(current: Pass) -> None:
    """Warns if the script has trained on the pass's latest batch without its weights."""
    if current.latest is None or current.latest.is_equal or not current.has_gradients:
        return
    total, weighted = current.activity_at_batch
    if activity.total > total and activity.weighted == weighted:
        warn(
            "wrap_loader: the ranks' parts of a batch differ in size, but have counted equally in "
            "the average of the gradients. Pass the optimizer, as in "
            "loader = hvd.wrap_loader(loader, optimizer), and again after you replace it",
            RuntimeWarning,
        )


def _check_same_division(other: Pass | None, current: Pass) -> None:
    """Warns if one backward pass may use two batches that need different weights."""
    if other is None or other.original is current.original or not other.is_running:
        return
    is_unused = other.activity_at_batch[0] == activity.total and other.has_gradients
    if is_unused and torch.is_grad_enabled() and other.division != current.division:
        other.has_gradients = False  # check_weighted would name another remedy
        warn(
            "wrap_loader: the optimizer has got batches of two loaders that the ranks divide in "
            "different proportions, but it can weight only the last one. Use batch sizes that are "
            "equal, or multiples of the number of ranks, and pass drop_last=True",
            RuntimeWarning,
        )
