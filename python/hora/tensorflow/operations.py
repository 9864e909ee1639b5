"""Collectives on TensorFlow tensors, in eager mode or inside a ``tf.function``.

Tensors are converted to NumPy arrays, so GPU tensors are copied through host memory. XLA cannot
compile that; use ``jit_compile=False``. The gradients are defined as in ``hora.torch``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

import hora
from hora.errors import UsageError
from hora.ops import Average, Sum

__all__ = [
    "allgather", "allreduce", "alltoall", "broadcast", "broadcast_variables", "grouped_allreduce",
    "reducescatter",
]  # fmt: skip


def allreduce(tensor: Any, *, op: int = Average, name: str | None = None) -> tf.Tensor:
    """Returns the reduction over all ranks, by default the average. Differentiable."""
    return grouped_allreduce([tensor], op=op, name=name)[0]


def grouped_allreduce(
    tensors: Sequence[Any], *, op: int = Average, name: str | None = None
) -> list[tf.Tensor]:
    """Reduces several tensors in one operation. ``IndexedSlices`` are converted to dense."""
    dense = [tf.convert_to_tensor(tensor) for tensor in tensors]
    return _on_arrays(
        lambda *arrays: hora.grouped_allreduce(arrays, name=name, op=op),
        dense,
        [tensor.shape for tensor in dense],
        lambda *upstream: grouped_allreduce(
            upstream, op=_check_linear(op), name=_gradient_name(name)
        ),
    )


def broadcast(tensor: Any, root_rank: int = 0, *, name: str | None = None) -> tf.Tensor:
    """Returns the tensor of ``root_rank``."""
    tensor = tf.convert_to_tensor(tensor)

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        mean = allreduce(upstream, name=_gradient_name(name))
        return mean if hora.rank() == root_rank else mean * 0

    return _on_arrays(
        lambda array: [hora.broadcast(array, root_rank, name=name)],
        [tensor],
        [tensor.shape],
        gradient,
    )[0]


def allgather(tensor: Any, *, name: str | None = None) -> tf.Tensor:
    """Concatenates the tensors of all ranks in rank order. Their first dimensions may differ."""
    tensor = tf.convert_to_tensor(tensor)

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        sizes = allgather([tf.size(tensor)], name=_gradient_name(name))
        mean = tf.reshape(allreduce(upstream, name=_gradient_name(name)), [-1])
        return tf.reshape(tf.split(mean, sizes, num=hora.size())[hora.rank()], tf.shape(tensor))

    return _with_dynamic_rows(lambda array: [hora.allgather(array, name=name)], tensor, gradient)


def alltoall(tensor: Any, splits: Any = None, *, name: str | None = None) -> Any:
    """Scatters rows to all ranks. With ``splits``, also returns the received row counts."""
    tensor = tf.convert_to_tensor(tensor)
    rows = tf.shape(tensor)[0]
    sent = tf.fill([hora.size()], rows // hora.size()) if splits is None else splits

    def exchange(array: Any, counts: Any) -> list[Any]:
        if splits is None:
            return [hora.alltoall(array, name=name), counts]
        return list(hora.alltoall(array, counts, name=name))

    def gradient(upstream: tf.Tensor, _: Any) -> list[Any]:
        received = alltoall(sent, name=_gradient_name(name))
        returned, _ = alltoall(upstream, received, name=_gradient_name(name))
        return [tf.concat([returned, tf.zeros_like(tensor[tf.shape(returned)[0] :])], 0), None]

    operands = [tensor, tf.convert_to_tensor(sent, tf.int32)]
    results = _on_arrays(exchange, operands, [_dynamic_rows_shape(tensor), [None]], gradient)
    return results[0] if splits is None else tuple(results)


def reducescatter(tensor: Any, *, op: int = Average, name: str | None = None) -> tf.Tensor:
    """Reduces over all ranks and returns this rank's share of the rows."""

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        return allgather(upstream, name=_gradient_name(name)) * (
            hora.size() if _check_linear(op) == Sum else 1
        )

    return _with_dynamic_rows(
        lambda array: [hora.reducescatter(array, op=op, name=name)], tensor, gradient
    )


def broadcast_variables(variables: Sequence[Any], root_rank: int = 0) -> None:
    """Assigns the values that the variables have on ``root_rank``."""
    for index, variable in enumerate(variables):
        variable.assign(broadcast(variable, root_rank, name=f"variable.{index}"))


def _gradient_name(name: str | None) -> str | None:
    return name and f"{name}.grad"


def _check_linear(op: int) -> int:
    if op not in (Average, Sum):
        raise UsageError("reductions have gradients for op=Sum and op=Average only")
    return op


def _dynamic_rows_shape(tensor: tf.Tensor) -> tf.TensorShape:
    return tf.TensorShape([None]).concatenate(tensor.shape[1:])


def _with_dynamic_rows(
    call: Callable[..., list[Any]], tensor: Any, gradient: Callable[..., Any]
) -> tf.Tensor:
    tensor = tf.convert_to_tensor(tensor)
    return _on_arrays(call, [tensor], [_dynamic_rows_shape(tensor)], gradient)[0]


def _on_arrays(
    call: Callable[..., list[Any]],
    tensors: list[tf.Tensor],
    shapes: list[Any],
    gradient: Callable[..., Any],
) -> list[tf.Tensor]:
    """Runs ``call`` on NumPy arrays. In a graph, such calls keep their program order."""

    def with_gradient(*operands: tf.Tensor) -> Any:
        outputs = tf.numpy_function(call, operands, [operand.dtype for operand in operands])
        results = tf.nest.flatten(outputs)  # A single result is not a list.
        for result, shape in zip(results, shapes, strict=True):
            result.set_shape(shape)
        return results, gradient

    return list(tf.custom_gradient(with_gradient)(*tensors))
