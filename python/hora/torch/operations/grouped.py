"""Operations on lists of tensors: all of them are done together, or none.

The tensors of a group may differ in shape and dtype, but lists agree in both on all ranks. A group
is one operation with one name and one handle, is negotiated as one, and may be larger than the
fusion threshold.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch.compiler import is_dynamo_compiling

from hora.codecs import Codec
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.compression import Compression, Compressor
from hora.torch.operations.autograd import (
    Gradient,
    differentiable,
    linear_grad_or_error,
    needs_grad,
)
from hora.torch.operations.eager_fallback import eager_fallback
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import (
    GatherResult,
    as_group,
    start_gathering,
    start_group,
    start_group_in_place,
)
from hora.torch.operations.validation import (
    ALLGATHER,
    ALLREDUCE,
    REDUCESCATTER,
    Options,
    resolve_op,
    with_codec,
)

__all__ = [
    "grouped_allgather",
    "grouped_allgather_async",
    "grouped_allreduce",
    "grouped_allreduce_",
    "grouped_allreduce_async",
    "grouped_allreduce_async_",
    "grouped_reducescatter",
    "grouped_reducescatter_async",
]

_Tensors = Sequence[torch.Tensor]


@eager_fallback
def grouped_allreduce(  # noqa: PLR0917 - Horovod's signature
    tensors: _Tensors,
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] | Codec = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> list[torch.Tensor]:
    """``allreduce`` of a list; returns the new tensors in its order."""
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.grouped_allreduce(
            tensors, average, name, compression, op, prescale_factor, postscale_factor, process_set
        )
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    if isinstance(compression, Codec):
        options, compression = with_codec(options, compression, name), Compression.none
    pairs = [compression.compress(t) for t in as_group(tensors, "grouped_allreduce")]
    reduced = _allreduce_group(name, [small for small, _ in pairs], options, process_set)
    return [
        compression.decompress(tensor, context)
        for tensor, (_, context) in zip(reduced, pairs, strict=True)
    ]


def grouped_allreduce_async(  # noqa: PLR0917 - Horovod's signature
    tensors: _Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle[list[torch.Tensor]]:
    """Starts ``grouped_allreduce``; the handle's result is the list of new, detached tensors."""
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    group = as_group(tensors, "grouped_allreduce")
    return start_group(name, group, options)


def grouped_allreduce_(  # noqa: PLR0917 - Horovod's signature
    tensors: _Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> list[torch.Tensor]:
    """``allreduce_`` of a list; returns the same tensors."""
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    group = as_group(tensors, "grouped_allreduce_")
    return start_group_in_place(name, group, options, blocking=True).wait()


def grouped_allreduce_async_(  # noqa: PLR0917 - Horovod's signature
    tensors: _Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle[list[torch.Tensor]]:
    """Starts ``grouped_allreduce_``."""
    options = Options(
        ALLREDUCE,
        reduce_op=op if average is None else resolve_op(op, average),
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    group = as_group(tensors, "grouped_allreduce_")
    return start_group_in_place(name, group, options)


def grouped_allgather(
    tensors: _Tensors,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> list[torch.Tensor]:
    """``allgather`` of a list; returns the joined tensors in its order."""
    group = as_group(tensors, "grouped_allgather")
    if not needs_grad(*group):
        return [
            one.tensor
            for one in _start_allgather(name, group, process_set, priority, blocking=True).wait()
        ]

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        handle = _start_allgather(name, group, process_set, priority, blocking=True)
        grad_name = f"{handle.name}.grad"
        gathered = handle.wait()
        place, _ = rank_in_set(process_set)
        slices = [(sum(one.rows[:place]), one.rows[place]) for one in gathered]
        shapes = [tensor.shape for tensor in group]

        def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            means = grouped_allreduce(
                gradients, name=grad_name, process_set=process_set, priority=priority
            )
            return [
                mean.narrow(0, start, length).reshape(shape)
                for mean, (start, length), shape in zip(means, slices, shapes, strict=True)
            ]

        return [one.tensor for one in gathered], gradient

    return differentiable(forward, group)


def grouped_allgather_async(
    tensors: _Tensors,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle[list[torch.Tensor]]:
    """Starts ``grouped_allgather``; the handle's result is the list of joined, detached tensors."""
    handle = _start_allgather(name, as_group(tensors, "grouped_allgather"), process_set, priority)
    return handle.then(lambda gathered: [one.tensor for one in gathered])


def grouped_reducescatter(  # noqa: PLR0917 - Horovod's signature
    tensors: _Tensors,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: int = ReduceOp.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    *,
    priority: int = 0,
) -> list[torch.Tensor]:
    """``reducescatter`` of a list; returns this rank's share of each, in its order."""
    options = Options(
        REDUCESCATTER,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    pairs = [compression.compress(t) for t in as_group(tensors, "grouped_reducescatter")]
    shares = _reducescatter_group(name, [small for small, _ in pairs], options, process_set)
    return [
        compression.decompress(tensor, context)
        for tensor, (_, context) in zip(shares, pairs, strict=True)
    ]


def grouped_reducescatter_async(  # noqa: PLR0917 - Horovod's signature
    tensors: _Tensors,
    name: str | None = None,
    op: int = ReduceOp.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    *,
    priority: int = 0,
) -> Handle[list[torch.Tensor]]:
    """Starts ``grouped_reducescatter``; the handle's result is the list of detached shares."""
    options = Options(
        REDUCESCATTER,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    group = as_group(tensors, "grouped_reducescatter")
    rank_in_set(process_set)
    return start_group(name, group, options)


def _allreduce_group(
    name: str | None, group: list[torch.Tensor], options: Options, process_set: ProcessSet
) -> list[torch.Tensor]:
    if not needs_grad(*group):
        return start_group(name, group, options, blocking=True).wait()

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        handle = start_group(name, group, options, blocking=True)
        grad_name = f"{handle.name}.grad"

        def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            return _allreduce_group(grad_name, gradients, options, process_set)

        return handle.wait(), linear_grad_or_error(options, gradient)

    return differentiable(forward, group)


def _start_allgather(
    name: str | None,
    group: list[torch.Tensor],
    process_set: ProcessSet,
    priority: int,
    *,
    blocking: bool = False,
) -> Handle[list[GatherResult]]:
    options = Options(ALLGATHER, process_set=process_set, priority=priority)
    return start_gathering(name, group, options, blocking=blocking)


def _reducescatter_group(
    name: str | None, group: list[torch.Tensor], options: Options, process_set: ProcessSet
) -> list[torch.Tensor]:
    _, size = rank_in_set(process_set)
    if not needs_grad(*group):
        return start_group(name, group, options, blocking=True).wait()

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        handle = start_group(name, group, options, blocking=True)
        grad_name = f"{handle.name}.grad"
        # Horovod's rule: an Average hands each row's gradient back whole, a Sum size times that.
        factor = options.prescale * options.postscale
        if options.reduce_op == ReduceOp.SUM:
            factor *= size

        def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            scaled = gradients if factor == 1.0 else [factor * one for one in gradients]
            return grouped_allgather(scaled, grad_name, process_set, priority=options.priority)

        return handle.wait(), linear_grad_or_error(options, gradient)

    return differentiable(forward, group)
