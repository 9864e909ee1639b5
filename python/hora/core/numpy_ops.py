"""Submits operations on NumPy arrays to the engine. Imports NumPy on first use.

The arrays are contiguous and in native byte order. ``label`` names the operation in errors.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, NoReturn

from hora import _core
from hora.core.ops import ReduceOp
from hora.errors import UsageError


class TensorView:
    """A contiguous NumPy array with the tensor attributes that the engine reads."""

    layout = "torch.strided"
    device = SimpleNamespace(type="cpu", index=None)

    def __init__(self, array: Any) -> None:
        self.array = array
        self.dtype = f"torch.{array.dtype.name}"
        self.shape = array.shape

    def data_ptr(self) -> int:
        """Returns the address of the first element."""
        return int(self.array.ctypes.data)

    def is_contiguous(self) -> bool:
        """Returns True."""
        return True


def run(label: str, name: str | None, source: Any, target: Any, options: _core.Options) -> None:
    """Runs an operation that writes its result to ``target``, and waits for it."""
    if _core.run(name, TensorView(source), TensorView(target), options) is None:
        _raise_unsupported_dtype(label, options, [source])


def submit(
    label: str,
    name: str | None,
    options: _core.Options,
    sources: Sequence[Any],
    targets: Sequence[Any] | None = None,
    *,
    will_wait: bool = True,
) -> _core.Handle:
    """Submits one operation on one or several arrays. Allgather and alltoall have no targets."""
    inputs = [TensorView(array) for array in sources]
    outputs = None if targets is None else [TensorView(array) for array in targets]
    handle: _core.Handle | None
    if len(inputs) == 1:
        handle = _core.submit(name, inputs[0], outputs and outputs[0], options, False, will_wait)
    else:
        handle = _core.submit(name, inputs, outputs, options, True, will_wait)
    if handle is None:
        _raise_unsupported_dtype(label, options, sources)
    return handle


def wait_gathered(handle: _core.Handle, sources: Sequence[Any]) -> list[tuple[Any, list[int]]]:
    """Waits for an allgather or alltoall. Returns each result with its row count from each rank."""
    import numpy

    handle.wait()
    results = []
    for source, gathered in zip(sources, handle.gathered(), strict=True):
        result = numpy.empty((sum(gathered.first_dims), *source.shape[1:]), source.dtype)
        if gathered.nbytes:
            result.reshape(-1).view(numpy.uint8)[:] = numpy.from_dlpack(gathered)
        results.append((result, gathered.first_dims))
    return results


def reducescatter_target(source: Any, rank: int, size: int) -> Any:
    """Returns an uninitialized array for the rows that ``rank`` of ``size`` ranks receives."""
    import numpy

    if source.ndim == 0:
        raise UsageError("reducescatter: a 0-dim array has no rows; use allreduce")
    rows, remainder = divmod(len(source), size)
    return numpy.empty((rows + (rank < remainder), *source.shape[1:]), source.dtype)


def allgather_bytes(payload: bytes, name: str | None, options: _core.Options) -> list[bytes]:
    """Returns the payloads of all ranks in rank order. ``options`` describes an allgather."""
    import numpy

    sources = [numpy.frombuffer(bytearray(payload), numpy.uint8)]
    ((content, lengths),) = wait_gathered(submit("allgather", name, options, sources), sources)
    return [part.tobytes() for part in numpy.split(content, numpy.cumsum(lengths)[:-1])]


def _raise_unsupported_dtype(label: str, options: _core.Options, arrays: Sequence[Any]) -> NoReturn:
    dtypes = " and ".join(sorted({str(array.dtype) for array in arrays}))
    reduces = options.kind in (_core.ALLREDUCE, _core.REDUCESCATTER)
    op = f" with op={ReduceOp(options.reduce_op).name.capitalize()}" if reduces else ""
    raise UsageError(f"{label}{op}: dtype {dtypes} is not supported; convert it with astype()")
