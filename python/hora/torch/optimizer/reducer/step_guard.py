"""Rejects a step of the wrapped optimizer itself, which would apply local gradients."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from hora.errors import UsageError
from hora.torch.optimizer.reducer.phase import Phase, StepPhase


class StepGuard:
    """Owns a hook on the wrapped optimizer's ``step``.

    The hook exists only from a backward pass that no reduction has followed until the next
    reduction. An ordinary step thus has no hook, which would keep hora from splitting it.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, step: StepPhase) -> None:
        self._optimizer = optimizer
        self._step = step
        self._hooks: list[RemovableHandle] = []
        weakref.finalize(self, _remove, self._hooks).atexit = False

    def set_enabled(self, is_enabled: bool) -> None:
        """Adds or removes the hook. A class that skips PyTorch's constructor supports none."""
        if not is_enabled:
            _remove(self._hooks)
        elif not self._hooks and hasattr(self._optimizer, "_optimizer_step_pre_hooks"):
            self._hooks.append(self._optimizer.register_step_pre_hook(_Check(self._step)))


class _Check:
    def __init__(self, step: StepPhase) -> None:
        self._step = step

    def __call__(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if self._step.phase is Phase.READY:
            raise UsageError(
                f"step() was called on the wrapped {type(optimizer).__name__}, so each rank would "
                "train its own model. Call it on the optimizer that DistributedOptimizer() returns"
            )


def _remove(hooks: list[RemovableHandle]) -> None:
    while hooks:
        hooks.pop().remove()
