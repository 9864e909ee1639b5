"""The kinds of operations on tensors, their operators, and what a call that cannot work is told."""

from __future__ import annotations

import warnings

import torch

from hora._core import ALLGATHER, ALLREDUCE, ALLTOALL, BROADCAST, REDUCESCATTER, Options
from hora.codecs import Codec
from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.torch.operations.tensors import MOVABLE, REDUCIBLE, check_tensor

__all__ = [
    "ALLGATHER",
    "ALLREDUCE",
    "ALLTOALL",
    "BROADCAST",
    "REDUCESCATTER",
    "Options",
    "check_operand",
    "resolve_op",
    "compressed",
    "title",
]

_WORDS = {
    ALLREDUCE: "allreduce",
    ALLGATHER: "allgather",
    BROADCAST: "broadcast",
    ALLTOALL: "alltoall",
    REDUCESCATTER: "reducescatter",
}
_ADASUM = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})


def resolve_op(op: int | None, average: bool | None = None) -> int:
    """The number of the reduction that the two arguments ask for; Average when they are None."""
    if average is not None:
        warnings.warn(
            "average= is deprecated: write op=hvd.Average or op=hvd.Sum",
            DeprecationWarning,
            stacklevel=3,
        )
        if op is not None:
            raise UsageError("give op or average, not both; average=False means op=Sum")
        op = ReduceOp.AVERAGE if average else ReduceOp.SUM
    return Options(ALLREDUCE, reduce_op=op).reduce_op


def with_codec(options: Options, codec: Codec, name: str | None = "") -> Options:
    """The same operation, whose numbers travel so. Without a name nothing is kept for the next."""
    if options.reduce_op not in (ReduceOp.AVERAGE, ReduceOp.SUM):
        raise UsageError(f"{codec!r}: only an allreduce by sum or average can be compressed")
    number, feedback, inside_hosts, share = codec.terms
    return Options(
        options.kind,
        reduce_op=options.reduce_op,
        prescale=options.prescale,
        postscale=options.postscale,
        process_set=options.process_set,
        priority=options.priority,
        compression=(number, feedback and name is not None, inside_hosts, share),
    )


def title(kind: int, name: str | None, index: int | None = None) -> str:
    """How messages call an operation, or one tensor of a grouped one."""
    group = "" if index is None else "grouped_"
    which = "" if index is None else f", tensor {index} of the group"
    called = "" if name is None else f" '{name}'"
    return f"{group}{_WORDS[kind]}{called}{which}"


def check_operand(
    name: str | None, tensor: object, options: Options, index: int | None = None
) -> None:
    """Raises ``UsageError`` for a tensor that the operation takes in no form.

    ``index``: its place in a group.
    """
    what = title(options.kind, name, index)
    reduces = options.kind in (ALLREDUCE, REDUCESCATTER)
    check_tensor(tensor, what, REDUCIBLE if reduces else MOVABLE)
    assert isinstance(tensor, torch.Tensor)
    problem = _irreducible(options, tensor.dtype) if reduces else None
    if problem is None and options.kind == REDUCESCATTER and tensor.dim() == 0:
        problem = "a 0-dim tensor has no rows to scatter; use allreduce"
    if problem is not None:
        raise UsageError(f"{what}: {problem}")


def _irreducible(options: Options, dtype: torch.dtype) -> str | None:
    """Why this operator does not reduce this dtype, or None if it does."""
    op = options.reduce_op
    if op == ReduceOp.ADASUM:
        if options.kind != ALLREDUCE:
            return "op=Adasum works with allreduce only"
        if dtype not in _ADASUM:
            return f"op=Adasum takes float16, bfloat16, float32 and float64, not {dtype}"
    elif dtype is torch.bool and op == ReduceOp.AVERAGE:
        return "booleans have no average; use op=Max (any), op=Min (all), or pass tensor.float()"
    elif dtype.is_complex and op not in (ReduceOp.SUM, ReduceOp.AVERAGE):
        return f"{dtype} has op=Sum and op=Average only; pass torch.view_as_real(tensor)"
    return None
