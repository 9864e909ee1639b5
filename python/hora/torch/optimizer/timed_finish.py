"""Tells who measures this rank how long it waits for the gradients of others."""

from __future__ import annotations

import torch

from hora._internal.stopwatch import stopwatch
from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.torch.optimizer.reducer.reducer import GradientReducer

__all__ = ["finish_gradients"]


def finish_gradients(reducer: GradientReducer, op: int) -> None:
    """``reducer.finish()``; while ranks have unequal batches, an average needs their weights."""
    if not stopwatch.is_running or reducer.is_reduced:
        reducer.finish()
        return
    if op == ReduceOp.AVERAGE and reducer.weight is None:
        raise UsageError(
            "with DistributedDataLoader(balance=True) ranks have batches of different sizes: call "
            "optimizer.set_weight(len(batch)) before each backward pass"
        )

    def settle() -> None:
        if any(parameter.is_cuda for parameter in reducer.parameters):
            torch.cuda.synchronize()

    with stopwatch.waiting(settle):
        reducer.finish()
