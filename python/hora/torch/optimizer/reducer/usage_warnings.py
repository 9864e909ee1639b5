"""Warnings about valid training loops whose result probably differs from what was intended."""

from __future__ import annotations

import weakref

import torch

from hora._internal.script_warnings import warn
from hora.torch.optimizer.reducer.contract import REDUCES_IN_BACKWARD
from hora.torch.optimizer.reducer.gradient_memory import are_all_cleared
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.reducer.usage_errors import DDP_CAUSE, is_in_ddp

_CHANGED = "gradients were changed after backward() and before their reduction"
_CLIPPED = f"{_CHANGED}. To clip them as one process would, call optimizer.synchronize() first"
_LOCAL_SUMS = (
    "backward() leaves local gradients inside no_sync(), and in a step with fewer passes than "
    "backward_passes_per_step, such as the last step of an epoch. These "
)
_ALTERNATIVE = ", or use hvd.wrap_optimizer(optimizer, model), which reduces them in backward()"
_SUMMED_TWICE = (
    "a backward pass was added to gradients that were already reduced, so they are reduced twice, "
    "which only op=Average tolerates. Accumulate inside optimizer.no_sync(), and call "
    "synchronize() after the last pass"
)


class UsageWarnings:
    """Inspects local gradients before their reduction, and warns after it.

    A filter may turn a warning into an exception, which must not leave the other ranks waiting.
    """

    def __init__(self, parameters: TrackedParameters, is_average: bool) -> None:
        self._parameters = parameters
        self._is_average = is_average
        self._contract = parameters.contract
        self._messages: list[str] = []
        self._has_reported_change = False
        self._summed: weakref.ref[torch.Tensor] | None = None  # a result that must not grow

    def before_reduction(self) -> None:
        """Inspects the local gradients."""
        states = self._parameters.states
        modified = None if self._has_reported_change else self._parameters.records.find_modified()
        # A script that clears all gradients has discarded its pass, and has not clipped them.
        if modified is not None and not are_all_cleared(s.parameter.grad for s in states):
            self._has_reported_change = True
            is_ddp = is_in_ddp(states[modified].parameter)
            is_wrapped = self._contract is REDUCES_IN_BACKWARD
            clipped = _LOCAL_SUMS + _CLIPPED if is_wrapped else _CLIPPED + _ALTERNATIVE
            self._messages.append(f"{_CHANGED}: {DDP_CAUSE}" if is_ddp else clipped)
        summed = None if self._summed is None else self._summed()
        if summed is not None and any(summed is state.parameter.grad for state in states):
            self._messages.append(_SUMMED_TWICE)

    def after_reduction(self) -> None:
        """Issues the warnings."""
        if not self._is_average:
            gradients = (state.parameter.grad for state in self._parameters.states)
            self._summed = next((weakref.ref(x) for x in gradients if x is not None), None)
        while self._messages:
            warn(f"{self._contract.call}: {self._messages.pop(0)}", RuntimeWarning)

    def forget_result(self) -> None:
        """Records that the reduced gradients were applied or cleared."""
        self._summed = None
