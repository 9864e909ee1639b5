"""The reductions of ``torch.distributed``, in the engine's words."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch.distributed import ReduceOp as TorchOp

from hora import _core
from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.torch.operations.validation import Options

__all__ = ["bitwise", "op_of", "reducing", "sums"]

_OPS = {
    TorchOp.SUM: ReduceOp.SUM,
    TorchOp.AVG: ReduceOp.AVERAGE,
    TorchOp.PRODUCT: ReduceOp.PRODUCT,
    TorchOp.MIN: ReduceOp.MIN,
    TorchOp.MAX: ReduceOp.MAX,
}
# The engine has none of these: every rank gathers all operands, and combines them.
_BITWISE: dict[Any, Callable[[torch.Tensor, torch.Tensor], torch.Tensor]] = {
    TorchOp.BAND: torch.bitwise_and,
    TorchOp.BOR: torch.bitwise_or,
    TorchOp.BXOR: torch.bitwise_xor,
}


def sums(group: int) -> dict[int, Options]:
    """The options of the most usual allreduces, by the hash of PyTorch's ``ReduceOp``.

    That is its number, and the quickest thing to ask it for.
    """
    return {hash(op): reducing(_core.ALLREDUCE, op, group) for op in (TorchOp.SUM, TorchOp.AVG)}


def op_of(opts: Any) -> Any:
    """What the options of a call ask for; ``opts`` may be the reduction itself."""
    op = getattr(opts, "reduceOp", opts)
    return getattr(op, "op", op)


def bitwise(op: Any) -> Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None:
    """The function that combines two operands, of the reductions that the engine does not have."""
    return _BITWISE.get(op)


def reducing(kind: int, opts: Any, group: int) -> Options:
    """An allreduce or reducescatter as ``opts`` say. Raises UsageError for what there is not."""
    op = op_of(opts)
    if op == TorchOp.PREMUL_SUM:  # FSDP's, with a factor of its own
        _, factor = getattr(opts, "reduceOp", opts).__getstate__()
        scale = float(factor)
        return Options(kind, reduce_op=ReduceOp.SUM, process_set=group, prescale=scale)
    return _reducing(kind, op, group)


@cache
def _reducing(kind: int, op: Any, group: int) -> Options:
    if op not in _OPS:
        raise UsageError(f"the hora backend does not reduce by {op}; it has SUM, AVG, PRODUCT, …")
    return Options(kind, reduce_op=_OPS[op], process_set=group)
