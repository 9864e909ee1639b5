"""When the gradients of a step leave, and in what unit."""

from __future__ import annotations

import os
from collections.abc import Sequence

import torch

from hora import _core
from hora.torch.operations.submission import Options
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.parameter_state import ParameterState
from hora.torch.optimizer.reducer.weighted_average import mean_weight

__all__ = ["SendPolicy"]


class SendPolicy:
    """Decides when a reducer submits its gradients and how it scales them. Not thread-safe."""

    def __init__(
        self,
        states: Sequence[ParameterState],
        op_options: Options,
        feedback: ErrorFeedback,
        overlaps: bool | None,
    ) -> None:
        self._states, self.op_options, self._feedback, self._overlaps = (
            states,
            op_options,
            feedback,
            overlaps,
        )
        self._step_factor: list[float | None] = []

    def should_overlap(self, weight: float | None) -> bool:
        """Returns whether the hooks submit gradients during the backward pass.

        A background thread then reduces them. If all cores are busy, that thread would compete with
        the backward pass for cores and caches, and one submission of all in step() is cheaper.
        """
        if weight is not None and self._needs_normalization():
            return False  # a hook must not wait for the other ranks' weights
        if self._overlaps is not None or not _core.is_initialized():
            return bool(self._overlaps)
        if any(state.parameter.is_cuda for state in self._states):
            return True  # the backward pass leaves the CPU cores idle
        ranks = _core.topology().local_size
        return len(os.sched_getaffinity(0)) > ranks * torch.get_num_threads()

    def factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns the factor for tensors of this weight, or None. May wait for other ranks."""
        if not self._needs_normalization():
            return weight
        mean = 1.0 if weight is None else mean_weight(prefix, weight, self.op_options)
        self._feedback.rescale(mean)
        return None if weight is None else weight / mean

    def step_factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns ``factor``, computed once until ``end_step``."""
        self._step_factor = self._step_factor or [self.factor(prefix, weight)]
        return self._step_factor[0]

    def end_step(self) -> None:
        """Drops the cached factor: the next step may have another weight or loss scale."""
        self._step_factor = []

    def _needs_normalization(self) -> bool:
        return any(
            state.encoding.is_lossy or state.parameter.dtype == torch.half
            for state in self._states
        )
