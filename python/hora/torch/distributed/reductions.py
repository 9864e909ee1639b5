"""The reduction operators of ``torch.distributed`` as functions on tensors."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.distributed import ReduceOp

from hora.errors import UsageError

_Function = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
BITWISE: dict[Any, _Function] = {
    ReduceOp.BAND: torch.bitwise_and,
    ReduceOp.BOR: torch.bitwise_or,
    ReduceOp.BXOR: torch.bitwise_xor,
}
_FUNCTIONS: dict[Any, _Function] = BITWISE | {
    ReduceOp.SUM: torch.add,
    ReduceOp.AVG: torch.add,  # the engine applies the factor of AVG and PREMUL_SUM
    ReduceOp.PREMUL_SUM: torch.add,
    ReduceOp.PRODUCT: torch.mul,
    ReduceOp.MIN: torch.minimum,
    ReduceOp.MAX: torch.maximum,
}


def op_of(opts: Any) -> Any:
    """Returns the operator in an options object. Raises ``UsageError`` if it is unsupported."""
    op = opts.reduceOp.op
    if op not in _FUNCTIONS:
        raise UsageError(f"the hora backend does not support {op}; use SUM, AVG, PRODUCT, …")
    return op


def combine(op: Any, tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Returns the elementwise reduction of ``tensors`` on this rank."""
    return functools.reduce(_FUNCTIONS[op], tensors)
