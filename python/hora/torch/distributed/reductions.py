"""Translates the reduction operators of ``torch.distributed`` to engine options."""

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

_OPS = {
    TorchOp.SUM: ReduceOp.SUM,
    TorchOp.AVG: ReduceOp.AVERAGE,
    TorchOp.PRODUCT: ReduceOp.PRODUCT,
    TorchOp.MIN: ReduceOp.MIN,
    TorchOp.MAX: ReduceOp.MAX,
}
# The engine lacks these operators, so every rank gathers all operands and combines them.
_BITWISE: dict[Any, Callable[[torch.Tensor, torch.Tensor], torch.Tensor]] = {
    TorchOp.BAND: torch.bitwise_and,
    TorchOp.BOR: torch.bitwise_or,
    TorchOp.BXOR: torch.bitwise_xor,
}


def fast_path_options(group: int) -> dict[int, Options]:
    """Returns the options for SUM and AVG allreduces, keyed by the hash of PyTorch's ``ReduceOp``.

    The hash equals the operator's number, and ``hash`` is the fastest way to obtain that number.
    """
    return {
        hash(op): reduction_options(_core.ALLREDUCE, op, group) for op in (TorchOp.SUM, TorchOp.AVG)
    }


def op_of(opts: Any) -> Any:
    """Returns the operator in ``opts``, which is an options object or the operator itself."""
    op = getattr(opts, "reduceOp", opts)
    return getattr(op, "op", op)


def bitwise_function(op: Any) -> Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None:
    """Returns the elementwise function of a bitwise operator, or None for other operators."""
    return _BITWISE.get(op)


def reduction_options(kind: int, opts: Any, group: int) -> Options:
    """Returns the options of an allreduce or reducescatter. Raises for unsupported operators."""
    op = op_of(opts)
    if op == TorchOp.PREMUL_SUM:  # used by FSDP; carries its own factor
        _, factor = getattr(opts, "reduceOp", opts).__getstate__()
        scale = float(factor)
        return Options(kind, reduce_op=ReduceOp.SUM, process_set=group, prescale=scale)
    return _cached_options(kind, op, group)


@cache
def _cached_options(kind: int, op: Any, group: int) -> Options:
    if op not in _OPS:
        raise UsageError(f"the hora backend does not support {op}; use SUM, AVG, PRODUCT, …")
    return Options(kind, reduce_op=_OPS[op], process_set=group)
