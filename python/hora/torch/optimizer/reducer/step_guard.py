"""Rejects a step of the wrapped optimizer itself, which would apply local gradients."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from hora.errors import UsageError
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.phase import Phase, StepPhase


class StepGuard:
    """Owns a hook on the wrapped optimizer's ``step``.

    The hook exists only from a backward pass that no reduction has followed until the next
    reduction. An ordinary step thus has no hook, which would keep hora from splitting it.
    ``call`` is the name of the call that has wrapped the optimizer.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, step: StepPhase, call: str) -> None:
        self._optimizer = optimizer
        self._check = partial(_reject_unreduced, step, call)
        self._hooks: list[RemovableHandle] = []
        self._final_checks: list[Callable[..., None]] = []  # the hooks that outlive this object
        arguments = self._hooks, weakref.ref(optimizer), self._final_checks
        weakref.finalize(self, _on_drop, *arguments).atexit = False

    def set_enabled(self, is_enabled: bool) -> None:
        """Adds or removes the hook."""
        if not is_enabled:
            _remove(self._hooks)
        elif not self._hooks and _supports_hooks(self._optimizer):
            self._hooks.append(self._optimizer.register_step_pre_hook(self._check))

    def require_use(self, hooked_parameters: Callable[[], set[int]]) -> None:
        """Rejects later steps if the script drops the wrapper before ``mark_used``.

        ``hooked_parameters`` returns the IDs of other wrappers' parameters, which permit a step.
        """
        self._final_checks.append(partial(_reject_unwrapped, hooked_parameters))

    def mark_used(self) -> None:
        """Records that the script has called the wrapper's ``step()`` or a similar method."""
        self._final_checks.clear()

    def close(self) -> None:
        """Leaves the optimizer to a successor."""
        self.set_enabled(False)
        self.mark_used()


def _reject_unreduced(
    step: StepPhase, call: str, optimizer: torch.optim.Optimizer, *_: Any
) -> None:
    if step.phase is Phase.READY:
        raise UsageError(
            f"step() was called on the wrapped {type(optimizer).__name__}, so each rank would "
            f"train its own model. Call it on the optimizer that {call}() returns"
        )


def _reject_unwrapped(
    hooked_parameters: Callable[[], set[int]], optimizer: torch.optim.Optimizer, *_: Any
) -> None:
    if hooked_parameters().isdisjoint(map(id, parameters_of(optimizer))):
        raise UsageError(
            "step(): the script has discarded the result of wrap_optimizer, so each rank would "
            "train its own model. Write optimizer = hvd.wrap_optimizer(optimizer, model)"
        )


def _on_drop(
    hooks: list[RemovableHandle],
    reference: weakref.ref[torch.optim.Optimizer],
    final_checks: list[Callable[..., None]],
) -> None:
    _remove(hooks)
    if (optimizer := reference()) is not None and _supports_hooks(optimizer):
        for check in final_checks:
            optimizer.register_step_pre_hook(check)


def _supports_hooks(optimizer: torch.optim.Optimizer) -> bool:
    """Returns False for a class that skips PyTorch's constructor."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def _remove(hooks: list[RemovableHandle]) -> None:
    while hooks:
        hooks.pop().remove()
