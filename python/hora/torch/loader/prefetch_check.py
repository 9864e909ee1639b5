"""The check that the script uses each batch before it takes the next."""

from __future__ import annotations

import weakref
from collections import deque
from typing import Any

import torch

from hora._internal.script_warnings import warn
from hora.torch.loader.training_counts import counts

_SHALLOW_DEPTH = 4  # the batches that a prefetcher for a GPU usually reads ahead, at most


class PrefetchCheck:
    """Follows one pass, and warns once if a use may get the part sizes of another batch.

    A use is a backward pass, a step, or a call such as ``gather``. It may belong to an earlier
    batch if two of three conditions hold. Each of them alone also holds in a correct script:

    - The script has taken several batches before the first use, as when it skips them to resume.
    - It keeps the batch before the latest one, as when it collects inputs for a report.
    - The pass has ended, as when the script continues to train on other data.

    A call after the end always causes the warning, because it cannot refer to other data. So does
    a lead of a few batches, because a prefetcher that copies them to a GPU keeps no original. A
    needless warning for a script that skips so few is better than a silently wrong result.

    Attributes:
        has_ended: Whether the script has reached the end of the iterator.
    """

    def __init__(self, rank: int, ranks: int) -> None:
        self.has_ended = False
        self._may_warn = rank == 0
        self._ranks = ranks
        self._divisions: set[int] = set()  # see Pass.division
        self._has_repeats = False  # in some batch, a rank only repeats a sample
        self._before_use = 0  # the batches that the script has taken before the first use
        self._training_at_start = 0
        self._has_call = self._has_late_backward = self._has_gradients = False
        self._last_two: deque[weakref.ref[Any] | None] = deque(maxlen=2)

    def count_batch(self, batch: object, division: int) -> None:
        """Records a batch that the script has taken."""
        if not self._divisions:
            self._training_at_start = counts.total
        self._before_use += not self._has_call and counts.total == self._training_at_start
        self._divisions.add(division)
        self._has_repeats |= 0 < division < self._ranks
        self._has_gradients |= torch.is_grad_enabled()
        self._last_two.append(_first_reference(batch))

    def may_repeat_other_than(self, division: int) -> bool:
        """Returns whether the script may repeat, as ``cycle`` does, a batch of another division."""
        return self.has_ended and self._divisions != {division} and self._is_kept

    def check_call(self, name: str, *, needs_sizes: bool) -> None:
        """Checks a call. Without ``needs_sizes``, it depends only on which ranks have no sample."""
        self._has_call = True
        if (self.has_ended or self._is_prefetching) and self._has_varied(needs_sizes):
            self._warn(f"loader.{name} may refer to another batch than the script's")

    def check_training(self, *, is_step: bool, needs_sizes: bool) -> None:
        """Checks a backward pass or a step of one of the loader's optimizers."""
        if not self.has_ended:
            is_wrong = self._is_prefetching and self._has_varied(needs_sizes)
        else:  # a step alone ends an accumulation, and a backward pass alone does not train
            self._has_late_backward |= not is_step
            needs_weights = any(self._divisions) if needs_sizes else self._has_repeats
            has_batches = self._is_kept or (self._is_ahead and self._has_gradients)
            is_wrong = is_step and self._has_late_backward and needs_weights and has_batches
        if is_wrong:
            self._warn("the average of the gradients may have the wrong rank weights")

    @property
    def _is_ahead(self) -> bool:
        return self._before_use > 1

    @property
    def _is_kept(self) -> bool:
        """Whether the batch before the latest one, or the only batch, may still exist."""
        if not self._last_two:
            return False
        reference = self._last_two[0]
        return reference is None or reference() is not None

    @property
    def _is_prefetching(self) -> bool:
        return self._is_ahead and (self._is_kept or self._before_use <= 1 + _SHALLOW_DEPTH)

    def _has_varied(self, needs_sizes: bool) -> bool:
        return len(self._divisions) > 1 and (needs_sizes or self._has_repeats)

    def _warn(self, consequence: str) -> None:
        if self._may_warn:
            self._may_warn = False
            warn(
                f"wrap_loader: {consequence}. The ranks' parts differ in size, and the script has "
                "taken further batches or reached the loader's end, as a prefetcher, "
                "itertools.cycle and list(loader) do. Use each batch before you take the next, or "
                f"pass drop_last=True and a batch size that is a multiple of {self._ranks}",
                RuntimeWarning,
            )


def _first_reference(batch: object) -> weakref.ref[Any] | None:
    """Returns a weak reference to the first field that permits one, usually the inputs."""
    if isinstance(batch, (list, tuple, dict)):
        fields = batch.values() if isinstance(batch, dict) else batch
        return next(filter(None, map(_first_reference, fields)), None)
    try:
        return weakref.ref(batch)
    except TypeError:
        return None
