"""Operations on TensorFlow's tensors: at once, or as part of a ``tf.function``.

Tensors go through NumPy, those on a GPU through the host. XLA cannot compile that: functions and
models with these operations need ``jit_compile=False``. Gradients are those of ``hora.torch``.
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
    """Returns the average over all ranks, or what ``op`` says; its gradient is reduced alike."""
    return grouped_allreduce([tensor], op=op, name=name)[0]


def grouped_allreduce(
    tensors: Sequence[Any], *, op: int = Average, name: str | None = None
) -> list[tf.Tensor]:
    """``allreduce`` of several tensors at once; those with few rows set (``IndexedSlices``) too."""
    dense = [tf.convert_to_tensor(tensor) for tensor in tensors]
    return _on_arrays(
        lambda *arrays: hora.grouped_allreduce(arrays, name=name, op=op),
        dense,
        [tensor.shape for tensor in dense],
        lambda *upstream: grouped_allreduce(upstream, op=_linear(op), name=_backwards(name)),
    )


def broadcast(tensor: Any, root_rank: int = 0, *, name: str | None = None) -> tf.Tensor:
    """Returns the tensor of ``root_rank``."""
    tensor = tf.convert_to_tensor(tensor)

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        mean = allreduce(upstream, name=_backwards(name))
        return mean if hora.rank() == root_rank else mean * 0

    return _on_arrays(
        lambda array: [hora.broadcast(array, root_rank, name=name)],
        [tensor],
        [tensor.shape],
        gradient,
    )[0]


def allgather(tensor: Any, *, name: str | None = None) -> tf.Tensor:
    """Returns the rows of all ranks, in rank order; their numbers may differ."""
    tensor = tf.convert_to_tensor(tensor)

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        sizes = allgather([tf.size(tensor)], name=_backwards(name))
        mean = tf.reshape(allreduce(upstream, name=_backwards(name)), [-1])
        return tf.reshape(tf.split(mean, sizes, num=hora.size())[hora.rank()], tf.shape(tensor))

    return _of_rows(lambda array: [hora.allgather(array, name=name)], tensor, gradient)


def alltoall(tensor: Any, splits: Any = None, *, name: str | None = None) -> Any:
    """Sends each rank its rows; with ``splits``, also returns how many came from each rank."""
    tensor = tf.convert_to_tensor(tensor)
    rows = tf.shape(tensor)[0]
    sent = tf.fill([hora.size()], rows // hora.size()) if splits is None else splits

    def exchange(array: Any, counts: Any) -> list[Any]:
        if splits is None:
            return [hora.alltoall(array, name=name), counts]
        return list(hora.alltoall(array, counts, name=name))

    def gradient(upstream: tf.Tensor, _: Any) -> list[Any]:
        come = alltoall(sent, name=_backwards(name))
        back, _ = alltoall(upstream, come, name=_backwards(name))
        return [tf.concat([back, tf.zeros_like(tensor[tf.shape(back)[0] :])], 0), None]

    operands = [tensor, tf.convert_to_tensor(sent, tf.int32)]
    found = _on_arrays(exchange, operands, [_any_rows(tensor), [None]], gradient)
    return found[0] if splits is None else tuple(found)


def reducescatter(tensor: Any, *, op: int = Average, name: str | None = None) -> tf.Tensor:
    """Reduces as ``allreduce``; each rank gets its share of the rows."""

    def gradient(upstream: tf.Tensor) -> tf.Tensor:
        return allgather(upstream, name=_backwards(name)) * (
            hora.size() if _linear(op) == Sum else 1
        )

    return _of_rows(lambda array: [hora.reducescatter(array, op=op, name=name)], tensor, gradient)


def broadcast_variables(variables: Sequence[Any], root_rank: int = 0) -> None:
    """Gives all variables the values that they have on ``root_rank``."""
    for number, variable in enumerate(variables):
        variable.assign(broadcast(variable, root_rank, name=f"variable.{number}"))


def _backwards(name: str | None) -> str | None:
    return name and f"{name}.grad"


def _linear(op: int) -> int:
    if op not in (Average, Sum):
        raise UsageError("reductions have gradients for op=Sum and op=Average only")
    return op


def _any_rows(tensor: tf.Tensor) -> tf.TensorShape:
    return tf.TensorShape([None]).concatenate(tensor.shape[1:])


def _of_rows(
    call: Callable[..., list[Any]], tensor: Any, gradient: Callable[..., Any]
) -> tf.Tensor:
    tensor = tf.convert_to_tensor(tensor)
    return _on_arrays(call, [tensor], [_any_rows(tensor)], gradient)[0]


def _on_arrays(
    call: Callable[..., list[Any]],
    tensors: list[tf.Tensor],
    shapes: list[Any],
    gradient: Callable[..., Any],
) -> list[tf.Tensor]:
    """In a graph, these calls stay in the order of the program, on every rank."""

    def with_gradient(*operands: tf.Tensor) -> Any:
        made = tf.numpy_function(call, operands, [operand.dtype for operand in operands])
        results = tf.nest.flatten(made)  # of one, it is no list
        for result, shape in zip(results, shapes, strict=True):
            result.set_shape(shape)
        return results, gradient

    return list(tf.custom_gradient(with_gradient)(*tensors))
