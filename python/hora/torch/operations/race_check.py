"""``HORA_CHECK_TENSORS=1``: detects scripts that modify a tensor while an operation uses it.

In this mode the engine works on copies, so a script cannot make it write to freed memory.
``submit`` and ``run`` are the functions of ``_core``, wrapped with the checks if they are enabled.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.config.env_vars import get_value
from hora.errors import HoraError, UsageError
from hora.torch.operations.devices import record_current_stream
from hora.torch.operations.handle import Epilogue, Handle
from hora.torch.operations.tensor_lists import read_all, to_host_all
from hora.torch.operations.tensors import bytes_of
from hora.torch.operations.validation import ALLREDUCE, BROADCAST, REDUCESCATTER, Options, op_label

ENABLED = get_value("HORA_CHECK_TENSORS", os.environ) == "1"


class _Borrow:
    """A tensor that an operation uses, from submission until the handle is waited for."""

    def __init__(self, tensor: torch.Tensor, operation: str, is_written: bool) -> None:
        self._tensor = tensor
        self._operation = operation
        self._is_written = is_written
        self._memory = _memory_of(tensor)
        self.copy = tensor.detach().clone()
        self._before = self.copy.clone()

    def check_no_overlap(self, other: _Borrow) -> None:
        """Raises ``UsageError`` if the two tensors overlap and either one is written."""
        first, second = self._memory, other._memory
        overlaps = max(first.start, second.start) < min(first.stop, second.stop)
        if overlaps and (self._is_written or other._is_written):
            raise self._error(f"shares memory with {other._operation}", "wait for that one first")

    def compare(self) -> torch.Tensor:
        """Returns a scalar that says whether the values have changed. Does not wait for a GPU."""
        if self._is_reallocated():
            return torch.tensor(True, device="cpu")
        record_current_stream((self._tensor, self._before, self.copy))
        now, before, result = map(bytes_of, (self._tensor, self._before, self.copy))
        if now.is_cuda:
            return (now != before).any() & (now != result).any()
        return torch.tensor(not (now.equal(before) or now.equal(result)), device="cpu")

    def release(self, is_modified: bool) -> None:
        """Copies an in-place result to the tensor. Raises ``UsageError`` if the tensor changed."""
        advice = "wait for the handle first"
        if self._is_reallocated():
            raise self._error("was resized or reallocated during the operation", advice)
        if is_modified:
            raise self._error("was modified during the operation", advice)
        if self._is_written:
            self._tensor.data.copy_(self.copy)

    def _is_reallocated(self) -> bool:
        return _memory_of(self._tensor) != self._memory or self._tensor.shape != self._before.shape

    def _error(self, fault: str, advice: str) -> UsageError:
        where = f"{self._operation} on rank {runtime.rank()}"
        return UsageError(f"{where}: its tensor {fault}; {advice}, or pass tensor.clone()")


_in_use: WeakSet[_Borrow] = WeakSet()
_lock = threading.Lock()  # guards the set above


class _CheckedHandle(Handle[Any]):
    """Checks and releases the tensors when the script observes that the operation is done."""

    def __new__(cls, inner: Handle[Any], *_: Any) -> _CheckedHandle:
        return super().__new__(cls, inner)

    def __init__(self, inner: Handle[Any], borrows: list[_Borrow], in_place: Any) -> None:
        self._inner = inner
        self._borrows = borrows
        self._in_place = in_place
        self._epilogue = Epilogue()
        with _lock:
            _in_use.update(borrows)

    def wait(self, timeout: float | None = None) -> Any:
        """See ``Handle.wait``."""
        try:
            result = self._inner.wait(timeout)
        finally:
            borrows = self._take_borrows() if self.completed() else []
        are_modified = read_all([borrow.compare() for borrow in borrows])
        for borrow, is_modified in zip(borrows, are_modified, strict=True):
            borrow.release(is_modified)
        result = result if self._in_place is None else self._in_place
        self._epilogue.order(self, result)
        return result

    def done(self) -> bool:
        """See ``Handle.done``."""
        if not self._inner.done():
            return False
        try:
            self._inner.wait()
        except HoraError:  # wait() raises it again
            return True
        self.wait()
        return True

    poll = done

    def _take_borrows(self) -> list[_Borrow]:
        with _lock:
            borrows, self._borrows = self._borrows, []
            _in_use.difference_update(borrows)
        return borrows

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if self._borrows and self._in_place is not None and not is_finalizing():
            message = f"'{self.name}' was never waited for, so its tensor does not get the result"
            warn(f"HORA_CHECK_TENSORS: {message}", RuntimeWarning)


def _memory_of(tensor: torch.Tensor) -> range:
    return range(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes)


def _widened(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().float() if tensor.element_size() == 1 else tensor.detach()


def _warn_unless_finite(tensors: list[torch.Tensor], operation: str) -> None:
    """Warns about inf and NaN. This is not an error, because loss scaling produces them."""
    are_finite = read_all([_widened(tensor).isfinite().all() for tensor in tensors])
    pairs = zip(tensors, are_finite, strict=True)
    for values in to_host_all(_widened(tensor) for tensor, is_finite in pairs if not is_finite):
        index = values.isfinite().logical_not().nonzero()[0].tolist()
        message = (
            f"rank {runtime.rank()} contributes {values[tuple(index)].item()} at index {index}"
        )
        warn(f"{operation}: {message}", RuntimeWarning)


def _submit(  # noqa: PLR0917 - the core's signature
    name: str | None,
    inputs: Any,
    outputs: Any,
    options: Options,
    grouped: bool = False,
    will_wait: bool = False,
    /,
) -> Any:
    tensors = list(inputs) if grouped else [inputs]
    if not all(map(_core.can_read, tensors)):
        return None
    operation = op_label(options.kind, name)
    in_place = outputs is inputs
    if options.kind in (ALLREDUCE, REDUCESCATTER):
        _warn_unless_finite(tensors, operation)
    borrows = [_Borrow(tensor, operation, in_place) for tensor in tensors]
    with _lock:
        others = list(_in_use)
    # Broadcasts may overlap: tied weights receive the same values.
    for borrow in borrows if options.kind != BROADCAST else ():
        for other in others:
            borrow.check_no_overlap(other)
        others.append(borrow)
    copies: Any = [borrow.copy for borrow in borrows] if grouped else borrows[0].copy
    handle = _core.submit(
        name, copies, copies if in_place else outputs, options, grouped, will_wait
    )
    if handle is None:
        return None
    for tensor in tensors if in_place else ():
        torch.autograd.graph.increment_version(tensor)
    return _CheckedHandle(handle, borrows, inputs if in_place else None)


def _run(name: str | None, inputs: Any, outputs: Any, options: Options, /) -> Any:
    handle = _submit(name, inputs, outputs, options, False, True)
    if handle is None:
        return None
    result = handle.wait()
    return handle.gathered()[0] if options.kind in (_core.ALLGATHER, _core.ALLTOALL) else result


submit = _submit if ENABLED else _core.submit
run = _run if ENABLED else _core.run
