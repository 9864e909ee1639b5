"""Validation of operators and operands, and operation labels for error messages."""

from __future__ import annotations

import torch

from hora._core import ALLGATHER, ALLREDUCE, ALLTOALL, BROADCAST, REDUCESCATTER, Options
from hora._internal.script_warnings import warn
from hora.codecs import Codec
from hora.core.ops import ReduceOp, choose_op
from hora.errors import UsageError
from hora.torch.operations.tensors import MOVABLE, REDUCIBLE, check_tensor

__all__ = [
    "ALLGATHER",
    "ALLREDUCE",
    "ALLTOALL",
    "BROADCAST",
    "REDUCESCATTER",
    "Options",
    "check_operand",
    "op_label",
    "resolve_op",
    "with_codec",
]

_OP_NAMES = {
    ALLREDUCE: "allreduce",
    ALLGATHER: "allgather",
    BROADCAST: "broadcast",
    ALLTOALL: "alltoall",
    REDUCESCATTER: "reducescatter",
}
_ADASUM_DTYPES = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})


def resolve_op(op: int | None, average: bool | None = None) -> int:
    """Returns the operator for ``op`` and the deprecated ``average``; Average if both are None."""
    if average is not None:
        warn(
            "average= is deprecated: write op=hvd.Average or op=hvd.Sum",
            DeprecationWarning,
        )
    return Options(ALLREDUCE, reduce_op=choose_op(op, average)).reduce_op


def with_codec(options: Options, codec: Codec, name: str | None = "") -> Options:
    """Returns ``options`` with ``codec`` applied. ``name=None`` disables error feedback."""
    if options.reduce_op not in (ReduceOp.AVERAGE, ReduceOp.SUM):
        raise UsageError(f"{codec!r}: only an allreduce by sum or average can be compressed")
    codec_id, feedback, inside_hosts, share = codec.terms
    return Options(
        options.kind,
        reduce_op=options.reduce_op,
        prescale=options.prescale,
        postscale=options.postscale,
        process_set=options.process_set,
        priority=options.priority,
        compression=(codec_id, feedback and name is not None, inside_hosts, share),
    )


def as_bucket(options: Options) -> Options:
    """Returns ``options`` for a bucket of GPU gradients, which is never fused."""
    return Options(
        options.kind,
        reduce_op=options.reduce_op,
        prescale=options.prescale,
        postscale=options.postscale,
        process_set=options.process_set,
        priority=options.priority,
        compression=options.compression,
        is_bucket=True,
    )


def op_label(kind: int, name: str | None, index: int | None = None) -> str:
    """Returns the label of an operation, or of tensor ``index`` of a group, for error messages."""
    group = "" if index is None else "grouped_"
    position = "" if index is None else f", tensor {index} of the group"
    quoted_name = "" if name in (None, "") else f" '{name}'"
    return f"{group}{_OP_NAMES[kind]}{quoted_name}{position}"


def check_operand(
    name: str | None, tensor: object, options: Options, index: int | None = None
) -> None:
    """Raises ``UsageError`` for an unsupported tensor. ``index`` is its position in a group."""
    label = op_label(options.kind, name, index)
    reduces = options.kind in (ALLREDUCE, REDUCESCATTER)
    check_tensor(tensor, label, REDUCIBLE if reduces else MOVABLE)
    assert isinstance(tensor, torch.Tensor)
    error = _reduction_error(options, tensor.dtype) if reduces else None
    if error is None and options.kind == REDUCESCATTER and tensor.dim() == 0:
        error = "a 0-dim tensor has no rows to scatter; use allreduce"
    if error is not None:
        raise UsageError(f"{label}: {error}")


def _reduction_error(options: Options, dtype: torch.dtype) -> str | None:
    """Returns why the operator cannot reduce ``dtype``, or None if it can."""
    op = options.reduce_op
    if op == ReduceOp.ADASUM:
        if options.kind != ALLREDUCE:
            return "op=Adasum works with allreduce only"
        if dtype not in _ADASUM_DTYPES:
            return f"op=Adasum takes float16, bfloat16, float32 and float64, not {dtype}"
    elif dtype is torch.bool and op == ReduceOp.AVERAGE:
        return "booleans have no average; use op=Max (any), op=Min (all), or pass tensor.float()"
    elif dtype.is_complex and op not in (ReduceOp.SUM, ReduceOp.AVERAGE):
        return f"{dtype} has op=Sum and op=Average only; pass torch.view_as_real(tensor)"
    return None
