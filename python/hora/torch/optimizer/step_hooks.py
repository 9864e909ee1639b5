"""The hooks that an optimizer's step calls, including the global ones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch import optim
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks


def has_step_hooks(optimizer: optim.Optimizer) -> bool:
    """Returns whether the optimizer's step calls any hooks."""
    return any(_hook_tables(optimizer))


@contextmanager
def without_step_hooks(optimizer: optim.Optimizer) -> Iterator[None]:
    """Returns a context in which the optimizer's step calls no hooks."""
    saved = [(table, dict(table)) for table in _hook_tables(optimizer)]
    try:
        for table, _ in saved:
            table.clear()
        yield
    finally:
        for table, hooks in saved:
            table.update(hooks)


def _hook_tables(optimizer: optim.Optimizer) -> list[dict[int, Any]]:
    own = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks
    return [*own, _global_optimizer_pre_hooks, _global_optimizer_post_hooks]
