"""When the gradients of a step leave, and in what unit."""

from __future__ import annotations

import os
from collections.abc import Sequence

import torch

from hora import _core
from hora.torch.operations.submission import Options
from hora.torch.optimizer.reducer.error_feedback import CompressionErrors
from hora.torch.optimizer.reducer.parameter_state import Slot
from hora.torch.optimizer.reducer.weighted_average import mean_weight

__all__ = ["Sending"]


class Sending:
    """Decides it for the slots of one reducer, which may add others. One thread at a time."""

    def __init__(
        self,
        slots: Sequence[Slot],
        terms: Options,
        errors: CompressionErrors,
        overlaps: bool | None,
    ) -> None:
        self._slots, self.terms, self._errors, self._overlaps = slots, terms, errors, overlaps
        self._of_step: list[float | None] = []

    def starts_early(self, weight: float | None) -> bool:
        """Whether gradients are submitted by the hooks.

        Another thread then reduces them while the backward pass goes on. Where every core computes,
        that thread would take its core from the backward pass, and the caches too; what waits for
        step() costs less there, as one crossing into the engine submits all.
        """
        if weight is not None and self._needs_unit():
            return False  # no hook may wait for the weights of other ranks
        if self._overlaps is not None or not _core.is_initialized():
            return bool(self._overlaps)
        if any(slot.parameter.is_cuda for slot in self._slots):
            return True  # the backward pass leaves the cores alone
        ranks = _core.topology().local_size
        return len(os.sched_getaffinity(0)) > ranks * torch.get_num_threads()

    def factor(self, prefix: str, weight: float | None) -> float | None:
        """What tensors of this weight are to be multiplied by. It may wait for the other ranks."""
        if not self._needs_unit():
            return weight
        mean = 1.0 if weight is None else mean_weight(prefix, weight, self.terms)
        self._errors.adapt(mean)
        return None if weight is None else weight / mean

    def factor_of_step(self, prefix: str, weight: float | None) -> float | None:
        """The same, once for all gradients until ``end_step``."""
        self._of_step = self._of_step or [self.factor(prefix, weight)]
        return self._of_step[0]

    def end_step(self) -> None:
        """The next gradients may have another weight, or scale."""
        self._of_step = []

    def _needs_unit(self) -> bool:
        return any(one.forms.are_lossy or one.parameter.dtype == torch.half for one in self._slots)
