"""Collectives on lists of tensors. Either all tensors of a group are processed, or none.

The tensors of a group may differ in shape and dtype, but the list must match on all ranks. A group
is negotiated as one operation with one name and one handle, and may exceed the fusion threshold.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
from torch.compiler import is_dynamo_compiling

from hora.codecs import Codec
from hora.core.ops import ReduceOp
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.compression import Compression, Compressor, run_compressed
from hora.torch.operations.autograd import Gradient, differentiable, needs_grad, run_differentiable
from hora.torch.operations.eager_fallback import eager_fallback
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import (
    as_group,
    run_group_gathering,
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
    """Runs ``allreduce`` on a list of tensors and returns the new tensors in the same order."""
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.grouped_allreduce(
            tensors, average, name, compression, op, prescale_factor, postscale_factor, process_set
        )
    options = _allreduce_options(
        op,
        average,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    if isinstance(compression, Codec):
        options, compression = with_codec(options, compression, name or None), Compression.none
    group = as_group(tensors, "grouped_allreduce")
    return run_compressed(compression, group, partial(_allreduce_group, options, name))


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
    """Starts ``grouped_allreduce``. The handle's result is the list of new, detached tensors."""
    options = _allreduce_options(
        op,
        average,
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
    """Runs ``allreduce_`` on a list of tensors and returns the same tensors."""
    options = _allreduce_options(
        op,
        average,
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
    """Starts ``grouped_allreduce_``. The handle's result is the list of input tensors."""
    options = _allreduce_options(
        op,
        average,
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
    """Runs ``allgather`` on a list of tensors and returns the results in the same order."""
    group = as_group(tensors, "grouped_allgather")
    options = Options(ALLGATHER, process_set=process_set, priority=priority)
    if not needs_grad(*group):
        return [part.tensor for part in run_group_gathering(name, group, options)]

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        handle = start_gathering(name, group, options, blocking=True)
        grad_name = f"{handle.name}.grad"
        gathered = handle.wait()
        rank, _ = rank_in_set(process_set)
        slices = [(sum(part.rows[:rank]), part.rows[rank]) for part in gathered]
        shapes = [tensor.shape for tensor in group]

        def gradient(gradients: list[torch.Tensor]) -> Sequence[torch.Tensor]:
            means = grouped_allreduce(
                gradients, name=grad_name, process_set=process_set, priority=priority
            )
            return [
                mean.narrow(0, start, length).reshape(shape)
                for mean, (start, length), shape in zip(means, slices, shapes, strict=True)
            ]

        return [part.tensor for part in gathered], gradient

    return differentiable(forward, group)


def grouped_allgather_async(
    tensors: _Tensors,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle[list[torch.Tensor]]:
    """Starts ``grouped_allgather``. The handle's result is the list of detached results."""
    options = Options(ALLGATHER, process_set=process_set, priority=priority)
    handle = start_gathering(name, as_group(tensors, "grouped_allgather"), options)
    return handle.then(lambda gathered: [part.tensor for part in gathered])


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
    """Runs ``reducescatter`` on a list of tensors and returns this rank's block of each."""
    options = Options(
        REDUCESCATTER,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    group = as_group(tensors, "grouped_reducescatter")
    run = partial(_reducescatter_group, options, process_set, name)
    return run_compressed(compression, group, run)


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
    """Starts ``grouped_reducescatter``. The handle's result is the list of detached blocks."""
    options = Options(
        REDUCESCATTER,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
        priority=priority,
    )
    group = as_group(tensors, "grouped_reducescatter")
    rank_in_set(process_set)  # raises on a non-member
    return start_group(name, group, options)


def _allreduce_options(
    op: int | None,
    average: bool | None,
    *,
    prescale: float,
    postscale: float,
    process_set: ProcessSet,
    priority: int,
) -> Options:
    op = op if average is None else resolve_op(op, average)
    return Options(
        ALLREDUCE,
        reduce_op=op,
        prescale=prescale,
        postscale=postscale,
        process_set=process_set,
        priority=priority,
    )


def _allreduce_group(
    options: Options, name: str | None, group: list[torch.Tensor]
) -> list[torch.Tensor]:
    return run_differentiable(name, group, options, partial(_allreduce_group, options))


def _reducescatter_group(
    options: Options, process_set: ProcessSet, name: str | None, group: list[torch.Tensor]
) -> list[torch.Tensor]:
    _, size = rank_in_set(process_set)
    # As in Horovod: Average passes each row's gradient back unscaled; Sum scales it by size.
    factor = options.prescale * options.postscale
    if options.reduce_op == ReduceOp.SUM:
        factor *= size

    def gradient(grad_name: str, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        scaled = gradients if factor == 1.0 else [factor * part for part in gradients]
        return grouped_allgather(scaled, grad_name, process_set, priority=options.priority)

    return run_differentiable(name, group, options, gradient)
