"""Collectives on TensorFlow tensors, in eager mode or inside a ``tf.function``.

Tensors are converted to NumPy arrays, so GPU tensors are copied through host memory. XLA cannot
compile that; use ``jit_compile=False``. The gradients are defined as in ``hora.torch``. Horovod's
``device_dense``, ``device_sparse``, ``ignore_name_scope`` and ``inplace`` have no effect.

In a graph, an unnamed collective is named after its function and its position. Pass ``name`` if
ranks reach it through different functions or branches. A function with a collective must not run
concurrently with itself, as in a parallel ``Dataset.map``. Collectives cannot be vectorized: use
``tf.map_fn``, and ``experimental_use_pfor=False`` in ``tape.jacobian``. A running graph raises
``FailedPreconditionError`` for a mismatch, ``InvalidArgumentError`` for an invalid call, and
``UnknownError`` for a failed or stalled rank.
"""

# ruff: noqa: PLR0917 - Horovod's signatures

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import tensorflow as tf

from hora._internal.autograph import without_autograph
from hora.compression import Compression
from hora.core.ops import Average, ReduceOp, Sum, choose_op
from hora.frameworks.tensorflow import collectives
from hora.frameworks.tensorflow.collectives import Reduction
from hora.frameworks.tensorflow.errors import as_tensorflow_errors
from hora.frameworks.tensorflow.normalization import warning_of_stale_statistics
from hora.process_sets import ProcessSet, global_process_set

__all__ = [
    "allgather", "allreduce", "alltoall", "barrier", "broadcast", "broadcast_",
    "broadcast_variables", "grouped_allgather", "grouped_allreduce", "grouped_reducescatter",
    "join", "reducescatter",
]  # fmt: skip


@without_autograph
def allreduce(
    tensor: Any,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    ignore_name_scope: bool = False,
) -> Any:
    """Returns the reduction over all ranks, by default the average. Differentiable.

    The sum or average of ``tf.IndexedSlices`` is an ``IndexedSlices`` with the rows of all ranks.
    See ``hora.torch.allreduce`` for the arguments.
    """
    return grouped_allreduce(
        [tensor],
        average,
        device_dense,
        device_sparse,
        compression,
        op,
        prescale_factor,
        postscale_factor,
        process_set,
        ignore_name_scope,
        name,
    )[0]


@without_autograph
def grouped_allreduce(
    tensors: Sequence[Any],
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    ignore_name_scope: bool = False,
    name: str | None = None,
) -> list[Any]:
    """Reduces several tensors in one operation. ``IndexedSlices`` need a second operation."""
    with as_tensorflow_errors():
        op = choose_op(op, average)
    reduction = Reduction(process_set, op, prescale_factor, postscale_factor)
    return reduce_group(tensors, reduction, name, compression)


def reduce_group(
    tensors: Sequence[Any],
    reduction: Reduction,
    name: str | None,
    compression: Any = Compression.none,
) -> list[Any]:
    """Implements ``grouped_allreduce``."""
    operands = [_allreduce_operand(tensor, reduction) for tensor in tensors]
    sparse = [each for each in operands if isinstance(each, tf.IndexedSlices)]
    # An empty tensor stands in for IndexedSlices, so that a dense tensor on another rank is a
    # mismatch. The exchange of the slices starts only after that check.
    dense = [tf.zeros([0, 0]) if isinstance(each, tf.IndexedSlices) else each for each in operands]
    results = _compressed(
        lambda compressed: collectives.allreduce(compressed, reduction, name), dense, compression
    )
    if not sparse:
        return results
    with tf.control_dependencies(results):
        gathered = iter(_reduce_slices(sparse, reduction, name and f"{name}.sparse"))
    return [
        next(gathered) if isinstance(operand, tf.IndexedSlices) else result
        for operand, result in zip(operands, results, strict=True)
    ]


@without_autograph
def reducescatter(
    tensor: Any,
    device_dense: str = "",
    compression: Any = Compression.none,
    op: int = Average,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    ignore_name_scope: bool = False,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Any:
    """Reduces over all ranks and returns this rank's share of the rows."""
    return grouped_reducescatter(
        [tensor],
        device_dense,
        compression,
        op,
        process_set,
        prescale_factor,
        postscale_factor,
        name,
    )[0]


@without_autograph
def grouped_reducescatter(
    tensors: Sequence[Any],
    device_dense: str = "",
    compression: Any = Compression.none,
    op: int = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
) -> list[Any]:
    """Runs ``reducescatter`` on several tensors in one operation."""
    reduction = Reduction(process_set, op, prescale_factor, postscale_factor)
    return _compressed(
        lambda compressed: collectives.reducescatter(compressed, reduction, name),
        _as_tensors(tensors),
        compression,
    )


@without_autograph
def allgather(
    tensor: Any,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Concatenates the tensors of all ranks in rank order. Their first dimensions may differ."""
    return grouped_allgather([tensor], name, ignore_name_scope, process_set)[0]


@without_autograph
def grouped_allgather(
    tensors: Sequence[Any],
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Runs ``allgather`` on several tensors in one operation."""
    operands = _as_tensors(tensors)
    return collectives.allgather(operands, process_set, name)[0] if operands else []


@without_autograph
def alltoall(
    tensor: Any,
    splits: Any = None,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Scatters rows to all ranks. With ``splits``, also returns the received row counts."""
    counts = None if splits is None else tf.convert_to_tensor(splits)
    results = collectives.alltoall(tf.convert_to_tensor(tensor), counts, process_set, name)
    return results[0] if splits is None else tuple(results)


@without_autograph
def broadcast(
    tensor: Any,
    root_rank: int = 0,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Returns the tensor of ``root_rank``, a global rank."""
    return collectives.broadcast(_as_tensors([tensor]), root_rank, process_set, name)[0]


@without_autograph
def broadcast_(
    variables: Iterable[Any],
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Assigns the values that the variables have on ``root_rank``, and returns these values."""
    variables = list(variables)
    if not variables:
        return []
    values = collectives.broadcast(_as_tensors(variables), root_rank, process_set, name)
    with warning_of_stale_statistics(variables):
        return _as_tensors(
            variable.assign(value) for variable, value in zip(variables, values, strict=True)
        )


@without_autograph
def broadcast_variables(
    variables: Iterable[Any],
    root_rank: int = 0,
    process_set: ProcessSet = global_process_set,
    inplace: bool = False,
) -> None:
    """Assigns the values that the variables have on ``root_rank``."""
    broadcast_(variables, root_rank, "variable", process_set)


@without_autograph
def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Blocks until every rank has called ``barrier``.

    In a ``tf.function`` it runs on every call, in program order with collectives and with side
    effects such as ``tf.print`` and ``tf.py_function``.
    """
    collectives.barrier(process_set)


@without_autograph
def join(process_set: ProcessSet = global_process_set) -> Any:
    """Blocks until all ranks have joined, and returns the last rank. See ``hora.torch.join``."""
    return collectives.join(process_set)


def _as_tensors(values: Iterable[Any]) -> list[Any]:
    return [tf.convert_to_tensor(value) for value in values]


def _compressed(
    collective: Callable[[list[Any]], list[Any]], tensors: list[Any], compression: Any
) -> list[Any]:
    if not tensors:
        return []
    compressed, contexts = zip(*map(compression.compress, tensors), strict=True)
    return list(map(compression.decompress, collective(list(compressed)), contexts))


def _allreduce_operand(tensor: Any, reduction: Reduction) -> Any:
    """Returns a dense tensor, or ``IndexedSlices`` if the reduction can keep them sparse."""
    if not isinstance(tensor, tf.IndexedSlices):
        return tf.convert_to_tensor(tensor)
    if (reduction.prescale, reduction.postscale) != (1, 1):
        raise NotImplementedError(
            "allreduce: IndexedSlices do not support prescale_factor and postscale_factor. Scale "
            "their values instead"
        )
    if reduction.op in (Average, Sum):
        return tensor
    if tensor.dense_shape is None:
        raise NotImplementedError(
            f"allreduce: op={ReduceOp(reduction.op).name.title()} needs a dense tensor, but the "
            "IndexedSlices have no dense_shape. Use op=hvd.Sum or op=hvd.Average"
        )
    return tf.convert_to_tensor(tensor)


def _reduce_slices(slices: list[Any], reduction: Reduction, name: str | None) -> list[Any]:
    parts = _as_tensors(part for each in slices for part in (each.values, each.indices))
    gathered, rows = collectives.allgather(parts, reduction.process_set, name)
    values, indices = gathered[::2], gathered[1::2]
    if reduction.op == Average:
        values = [each / tf.cast(tf.size(rows[0]), each.dtype) for each in values]
    return list(map(tf.IndexedSlices, values, indices, [each.dense_shape for each in slices]))
