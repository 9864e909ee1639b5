"""The decision when a reducer submits its gradients, and how it scales them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress

import torch

from hora import _core
from hora.errors import HoraError
from hora.process_sets import spans_hosts
from hora.torch.operations.submission import Options
from hora.torch.optimizer.reducer.error_feedback import ErrorFeedback
from hora.torch.optimizer.reducer.parameter_state import ParameterState, gradient_dtype
from hora.torch.optimizer.reducer.weighted_average import MeanWeight


class SendPolicy:
    """Owns the weight factor of a step. Not thread-safe.

    Attributes:
        overlaps: Whether the hooks submit gradients; None selects the default.
    """

    def __init__(
        self,
        states: Sequence[ParameterState],
        op_options: Options,
        feedback: ErrorFeedback,
        overlaps: bool | None,
    ) -> None:
        self._states = states  # shared with the reducer, which may append
        self.op_options, self._feedback, self.overlaps = op_options, feedback, overlaps
        self._step_factor: list[float | None] = []
        self._mean: MeanWeight | None = None  # started by a hook of this step

    def overlap(self) -> tuple[bool, bool]:
        """Returns whether the hooks submit gradients, and whether the network is the only reason.

        A background thread then reduces them. On one host whose cores are all busy, that thread
        would compete with the backward pass, so submitting all gradients in step() is cheaper.
        """
        if self.overlaps is not None or not _core.is_initialized():
            return bool(self.overlaps), False
        if any(state.parameter.is_cuda for state in self._states):
            return True, False  # the backward pass leaves the CPU cores idle
        if spans_hosts(self.op_options.process_set):
            return True, True
        threads = _core.ranks_sharing_cores() * torch.get_num_threads()
        return len(os.sched_getaffinity(0)) > threads, False

    def factor(self, prefix: str, weight: float | None, mean: MeanWeight | None) -> float | None:
        """Returns the multiplier for this weight, or None if unweighted. May wait for peers."""
        if not self._needs_normalization():
            return weight
        if weight is None:
            self._feedback.rescale(1.0)
            return None
        value = (mean or MeanWeight(prefix, weight, self.op_options)).wait()
        self._feedback.rescale(value)
        return weight / value

    def step_factor(self, prefix: str, weight: float | None) -> float | None:
        """Returns ``factor``, computed once until ``end_step``."""
        self._step_factor = self._step_factor or [self.factor(prefix, weight, self._mean)]
        return self._step_factor[0]

    def has_step_factor(self, prefix: str, weight: float | None) -> bool:
        """Returns whether ``step_factor`` can return at once. Starts the exchange that it needs."""
        if self._step_factor or weight is None or not (self._mean or self._needs_normalization()):
            return True
        self._mean = self._mean or MeanWeight(prefix, weight, self.op_options)
        if self._mean.handle.done():
            with suppress(HoraError):  # step() raises it on all ranks
                self.step_factor(prefix, weight)
        return bool(self._step_factor)

    def end_step(self) -> None:
        """Drops the factor: the next step may have another weight or loss scale."""
        mean, self._mean, self._step_factor = self._mean, None, []
        if mean is not None:
            with suppress(HoraError):
                mean.wait()

    def _needs_normalization(self) -> bool:
        return any(
            state.encoding.is_lossy or gradient_dtype(state.parameter) == torch.half
            for state in self._states
        )
