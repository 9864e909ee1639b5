"""Reports the training in this process, so that a loader knows which of its batches were used."""

from __future__ import annotations

from collections.abc import Callable

from hora.torch.optimizer.reducer.reducer import GradientReducer

observers: list[Callable[[GradientReducer, bool], None]] = []  # take the arguments of record


def record(reducer: GradientReducer, *, is_step: bool) -> None:
    """Reports a backward pass or a step of the optimizer that owns ``reducer``."""
    for observer in observers:
        observer(reducer, is_step)
