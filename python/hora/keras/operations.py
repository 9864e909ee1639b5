"""Collectives on numbers, arrays and backend tensors, with the signatures of ``horovod.keras``.

They work like the functions of ``hora``, and inside a ``tf.function`` like those of
``hora.tensorflow``. The first argument may be passed as ``value`` or as ``array``.
"""

from __future__ import annotations

import sys
from typing import Any, NoReturn

import numpy

from hora import arrays
from hora._internal.autograph import without_autograph
from hora.compression import Compression
from hora.core.ops import Average, Join, choose_op
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set

__all__ = [
    "allgather", "allreduce", "barrier", "broadcast", "broadcast_global_variables", "join",
    "reducescatter",
]  # fmt: skip


class _Result(numpy.ndarray):
    """An array with the ``numpy`` method that scripts call on Horovod's results."""

    def numpy(self) -> Any:
        return self.view(numpy.ndarray)[()]

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = False) -> Any:
        return array.view(numpy.ndarray)[()]  # Arithmetic gives plain arrays and scalars.

    def __repr__(self) -> str:
        return repr(self.view(numpy.ndarray))


@without_autograph
def allreduce(  # noqa: PLR0917 - Horovod's signature
    value: Any = None,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: int | None = None,
    compression: Any = Compression.none,
    *,
    process_set: ProcessSet = global_process_set,
    array: Any = None,
) -> Any:
    """Returns the reduction over all ranks, by default the average."""
    op = choose_op(op, average)
    value = array if value is None else value
    compressed, context = compression.compress(
        value if hasattr(value, "dtype") else numpy.asarray(value)
    )
    result = _call(
        "allreduce",
        compressed,
        name=name,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        process_set=process_set,
    )
    return compression.decompress(result, context)


@without_autograph
def allgather(
    value: Any = None,
    name: str | None = None,
    *,
    process_set: ProcessSet = global_process_set,
    array: Any = None,
) -> Any:
    """Concatenates the values of all ranks in rank order. Their first dimensions may differ."""
    return _call("allgather", array if value is None else value, name=name, process_set=process_set)


@without_autograph
def broadcast(
    value: Any = None,
    root_rank: int = 0,
    name: str | None = None,
    *,
    process_set: ProcessSet = global_process_set,
    array: Any = None,
) -> Any:
    """Returns the value of ``root_rank``, a global rank."""
    value = array if value is None else value
    return _call("broadcast", value, root_rank=root_rank, name=name, process_set=process_set)


@without_autograph
def reducescatter(
    value: Any,
    name: str | None = None,
    op: int = Average,
    *,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Reduces over all ranks and returns this rank's share of the rows."""
    return _call("reducescatter", value, name=name, op=op, process_set=process_set)


@without_autograph
def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Blocks until every rank of ``process_set`` has called ``barrier``."""
    (_tensorflow_operations() if _is_tracing() else arrays).barrier(process_set)


def join(process_set: ProcessSet = global_process_set) -> int:
    """Blocks until all ranks have joined, and returns the last rank. See ``hora.torch.join``."""
    if "hora.frameworks.tensorflow" in sys.modules:  # The counters of graphs must restart as well.
        return int(_tensorflow_operations().join(process_set))
    call = Join(process_set)
    call.submit()
    return call.wait()


def broadcast_global_variables(root_rank: int) -> NoReturn:
    """Raises ``UsageError``, because the function needs a TensorFlow 1 session."""
    raise UsageError(
        f"broadcast_global_variables({root_rank}): TensorFlow 1 sessions are not supported. Use "
        "hvd.callbacks.BroadcastGlobalVariablesCallback"
    )


def _is_tracing() -> bool:
    return "tensorflow" in sys.modules and not sys.modules["tensorflow"].executing_eagerly()


def _tensorflow_operations() -> Any:
    from hora.frameworks.tensorflow import operations  # Other backends need no TensorFlow.

    return operations


def _call(operation: str, value: Any, **arguments: Any) -> Any:
    if _is_tracing():
        return getattr(_tensorflow_operations(), operation)(value, **arguments)
    result = getattr(arrays, operation)(value, **arguments)
    return result.view(_Result) if isinstance(result, numpy.ndarray) else result
