"""Collective operations on arrays of any library: NumPy, JAX, CuPy, PyTorch.

    import hora

    hora.init()
    mean = hora.allreduce(gradient, name="gradient")

Each result has the array type of the input, and ranks may use different libraries. Names, reduction
operators and errors are the same as in ``hora.torch``. This module runs CPU arrays through NumPy.
It passes tensors and GPU arrays (through DLPack, without a copy) to ``hora.torch``, and imports
PyTorch only for those. The operations also work inside ``jax.jit`` and ``jax.grad``. If JAX has
been imported, they accept pytrees.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial, wraps
from importlib import import_module
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, cast

from hora import _core
from hora.core import numpy_ops
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set

if TYPE_CHECKING:
    import numpy

    from hora.frameworks.jax_collectives import TracedCollectives

__all__ = [
    "allgather", "allreduce", "alltoall", "barrier", "broadcast", "grouped_allreduce",
    "reducescatter",
]  # fmt: skip

P = ParamSpec("P")

_DLPACK_CPU = 1


def _accepts_any_array(
    numpy_op: Callable[Concatenate[numpy.ndarray[Any, Any], P], Any],
) -> Callable[Concatenate[Any, P], Any]:
    """Extends a NumPy operation to every array type; the result has the type of the input.

    Tensors and GPU arrays are dispatched to the ``hora.torch`` function of the same name.
    """
    op_name = numpy_op.__name__

    @wraps(numpy_op)
    def dispatch(array: Any, *args: P.args, **kwargs: P.kwargs) -> Any:
        if (jax := sys.modules.get("jax")) and _jax_collectives().is_pytree(array):
            if op_name == "allreduce":
                reduce = partial(cast("Any", grouped_allreduce), *args, **kwargs)
                return _jax_collectives().map_groups(reduce, array)
            return jax.tree_util.tree_map(lambda leaf: dispatch(leaf, *args, **kwargs), array)
        if jax and (traced := _traced_collectives(array)):
            return getattr(traced, op_name)(jax.numpy.asarray(array), *args, **kwargs)
        if (tensor := _as_tensor(array)) is not None:
            if op_name == "broadcast" and not args:
                kwargs.setdefault("root_rank", 0)  # hora.torch has no default
            result = _torch_op(op_name)(tensor, *args, **kwargs)
        else:
            result = numpy_op(_as_numpy(array, op_name), *args, **kwargs)
        if isinstance(result, tuple):  # alltoall with splits
            return tuple(_to_library_of(part, array) for part in result)
        return _to_library_of(result, array)

    return cast("Callable[Concatenate[Any, P], Any]", dispatch)


def _traced_collectives(*arrays: Any) -> TracedCollectives | None:
    """Returns the JAX collectives if JAX is tracing an operation on ``arrays``, or else None."""
    if sys.modules.get("jax") is None or not _jax_collectives().is_traced(arrays):
        return None
    traced: TracedCollectives = _jax_collectives().TracedCollectives(sys.modules[__name__])
    return traced


def _jax_collectives() -> Any:
    from hora.frameworks import jax_collectives  # It imports JAX.

    return jax_collectives


def _torch_op(op_name: str) -> Any:
    import hora.torch  # not at the top: NumPy and JAX users need no PyTorch

    return getattr(hora.torch, op_name)


@_accepts_any_array
def allreduce(
    array: Any,
    *,
    name: str | None = None,
    op: int = ReduceOp.AVERAGE,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Returns the reduction of ``array`` over all ranks. See ``hora.torch.allreduce``.

    ``op`` is ``Average`` (the default), ``Sum``, ``Min``, ``Max``, ``Product`` or ``Adasum``.
    """
    import numpy

    options = _core.Options(
        _core.ALLREDUCE,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
    )
    result = numpy.empty_like(array)
    numpy_ops.run("allreduce", name, array, result, options)
    return result


@_accepts_any_array
def broadcast(
    array: Any,
    root_rank: int = 0,
    *,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Returns a copy of the array of ``root_rank``, a global rank. Shapes must match."""
    options = _core.Options(_core.BROADCAST, root_rank=root_rank, process_set=process_set)
    result = array.copy()
    numpy_ops.run("broadcast", name, result, result, options)
    return result


@_accepts_any_array
def reducescatter(
    array: Any,
    *,
    name: str | None = None,
    op: int = ReduceOp.AVERAGE,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Reduces ``array`` over all ranks and returns this rank's block of rows, in rank order."""
    result = numpy_ops.reducescatter_target(array, *rank_in_set(process_set))
    options = _core.Options(_core.REDUCESCATTER, reduce_op=op, process_set=process_set)
    numpy_ops.run("reducescatter", name, array, result, options)
    return result


@_accepts_any_array
def allgather(
    array: Any, *, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Any:
    """Concatenates the arrays of all ranks along axis 0, whose length may differ by rank."""
    options = _core.Options(_core.ALLGATHER, process_set=process_set)
    return _run_gather("allgather", name, array.reshape(array.shape or 1), options)[0]


@_accepts_any_array
def alltoall(
    array: Any,
    splits: Sequence[int] | None = None,
    *,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Sends a block of rows to each rank and returns the received rows, in rank order.

    ``splits[i]`` is the number of rows for rank ``i``; the default is an even split. With
    ``splits``, the result is a pair of the received rows and the row count from each rank.
    """
    import numpy

    if array.ndim == 0:
        raise UsageError("alltoall: a 0-dim array has no rows to send")
    counts = None if splits is None else [operator.index(count) for count in splits]
    if counts is not None:
        array = array[: sum(counts)]
    options = _core.Options(_core.ALLTOALL, process_set=process_set, splits=counts)
    received, rows = _run_gather("alltoall", name, array, options)
    return received if splits is None else (received, numpy.array(rows, numpy.int32))


def grouped_allreduce(
    arrays: Iterable[Any],
    *,
    name: str | None = None,
    op: int = ReduceOp.AVERAGE,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[Any]:
    """Runs ``allreduce`` on several arrays of the same library as one operation."""
    import numpy

    arrays = list(arrays)
    if not arrays:
        raise UsageError("grouped_allreduce: the list of arrays is empty")
    arguments: dict[str, Any] = {
        "name": name,
        "op": op,
        "prescale_factor": prescale_factor,
        "postscale_factor": postscale_factor,
        "process_set": process_set,
    }
    if traced := _traced_collectives(*arrays):
        return traced.grouped_allreduce(arrays, **arguments)
    tensors = [_as_tensor(array) for array in arrays]
    if None not in tensors:
        results = _torch_op("grouped_allreduce")(tensors, **arguments)
        return [_to_library_of(*pair) for pair in zip(results, arrays, strict=True)]
    sources = [_as_numpy(array, "grouped_allreduce") for array in arrays]
    results = [numpy.empty_like(source) for source in sources]
    options = _core.Options(
        _core.ALLREDUCE,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
    )
    numpy_ops.submit("grouped_allreduce", name, options, sources, results).wait()
    return [_to_library_of(*pair) for pair in zip(results, arrays, strict=True)]


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Blocks until every rank of ``process_set`` has called ``barrier``."""
    if traced := _traced_collectives():
        traced.barrier(process_set)
        return
    if jax := sys.modules.get("jax"):
        jax.effects_barrier()  # Barriers match by order, and a compiled program may be running.
    _core.run(None, None, None, _core.Options(_core.BARRIER, process_set=process_set))


def _run_gather(
    op_name: str, name: str | None, array: Any, options: _core.Options
) -> tuple[Any, list[int]]:
    return numpy_ops.wait_gathered(numpy_ops.submit(op_name, name, options, [array]), [array])[0]


def _as_numpy(array: Any, op_name: str) -> numpy.ndarray[Any, Any]:
    """Returns a row-major array in native byte order. Copies only if necessary."""
    import numpy

    if isinstance(array, numpy.ma.MaskedArray):
        raise UsageError(
            f"{op_name}: masked arrays are not supported; pass array.filled(…) and the mask"
        )
    try:
        if hasattr(array, "__dlpack__") and not hasattr(array, "__array__"):
            array = numpy.from_dlpack(array)
        converted = numpy.asarray(array, order="C")
    except Exception as error:  # the array's library can raise any type
        kind = type(array).__name__
        raise UsageError(f"{op_name}: cannot convert {kind} to a NumPy array: {error}") from error
    dtype = converted.dtype
    return converted if dtype.isnative else converted.astype(dtype.newbyteorder("="))


def _as_tensor(array: Any) -> Any:
    """Returns a tensor or a GPU array as a tensor, and None for any other array."""
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(array, torch.Tensor):
        return array
    is_on_gpu = hasattr(array, "__dlpack_device__") and array.__dlpack_device__()[0] != _DLPACK_CPU
    return import_module("torch").from_dlpack(array) if is_on_gpu else None


def _to_library_of(result: Any, array: Any) -> Any:
    """Converts ``result`` to the array type of the library that ``array`` belongs to."""
    library = type(array).__module__.partition(".")[0]
    if library in ("torch", "numpy") or not hasattr(array, "__dlpack__"):
        return result
    if hasattr(array, "__array_namespace__"):
        namespace = array.__array_namespace__()
        is_numpy = type(result).__module__.startswith("numpy")
        return namespace.asarray(result) if is_numpy else namespace.from_dlpack(result)
    from_dlpack = getattr(import_module(library), "from_dlpack", None)
    return result if from_dlpack is None else from_dlpack(result)
