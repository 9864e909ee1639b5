"""Wraps ``Optimizer._optimizer_step_code``, an empty method that follows every optimizer's step.

Reason: hora must see the steps of optimizers that it has not wrapped. A global step hook would keep
hora from splitting any step, and would count as a hook of the script.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

_Optimizer: Any = torch.optim.Optimizer  # typed as Any to allow the patch


@functools.cache
def patch_steps(after: Callable[[torch.optim.Optimizer], None]) -> None:
    """Passes each optimizer to ``after`` when it has taken a step in eager code."""
    original = _Optimizer._optimizer_step_code

    @functools.wraps(original)
    def step_code(self: torch.optim.Optimizer) -> None:  # the profiler reads the local "self"
        original(self)
        if not torch.compiler.is_compiling():
            after(self)

    _Optimizer._optimizer_step_code = step_code
