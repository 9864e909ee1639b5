"""Which strategy the options of an optimizer ask for."""

from __future__ import annotations

from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.torch.optimizer.adasum import Adasum
from hora.torch.optimizer.in_backward import InBackward
from hora.torch.optimizer.strategy import AllReduce, Strategy

__all__ = ["chosen_strategy"]


def chosen_strategy(op: int, step_in_backward: bool, algorithm: Strategy | None) -> Strategy:
    """Returns the strategy that the options select. Raises ``UsageError`` if they conflict."""
    if op == ReduceOp.ADASUM and step_in_backward:
        raise UsageError("op=Adasum needs all gradients for its step. Remove step_in_backward=True")
    if algorithm is None:
        if op == ReduceOp.ADASUM:
            return Adasum()
        return InBackward() if step_in_backward else AllReduce()
    if not isinstance(algorithm, Strategy):
        raise UsageError(
            f"algorithm={algorithm!r} is not a Strategy instance, such as hvd.LocalSGD(every=10)"
        )
    if op == ReduceOp.ADASUM or step_in_backward:
        raise UsageError(
            "op=Adasum and step_in_backward=True each select an algorithm. Remove either them or "
            f"algorithm={type(algorithm).__name__}(...)"
        )
    return algorithm
