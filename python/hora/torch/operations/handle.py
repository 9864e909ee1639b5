"""Handles of asynchronous operations."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, cast

import torch
from typing_extensions import Self, TypeVar

from hora import _core
from hora.errors import HoraError, UsageError
from hora.torch.operations.devices import record_current_stream

__all__ = ["Handle", "poll", "synchronize", "wait_all"]

T = TypeVar("T", default=torch.Tensor)
U = TypeVar("U")


class Handle(_core.Handle, Generic[T]):
    """A pending asynchronous operation. Keeps its tensors alive until it completes.

    The result is a tensor, a list of tensors for a grouped operation, or a pair for an alltoall.
    Thread-safe. ``wait`` may be called repeatedly and returns the same result or raises the same
    error. Calling the handle is the same as calling ``wait()``.

    CUDA operations are stream-ordered, like PyTorch's own. An operation runs after the work that
    was on the current stream at submission. ``wait`` blocks the host only until the ranks have
    negotiated the operation and it is enqueued, and then makes the current stream wait for it. The
    result is thus immediately usable on the stream that called ``wait``; another stream must
    synchronize with that stream or call ``wait`` itself. The tensors may be released at any time:
    their memory is not reused until the GPU has finished the operation. As for a kernel, call
    ``record_stream`` on a tensor that was allocated on another stream than the submitting one. For
    an operation that is staged through host memory, in an elastic job, or with
    ``HORA_GPU_ASYNC_COMPLETION=0``, ``wait`` blocks until the operation has finished.
    """

    __slots__ = ()

    def __new__(cls, other: _core.Handle, result: Any = None) -> Self:  # noqa: D102
        # Initializing here lets a subclass override __init__ without calling the base class.
        self = super().__new__(cls)
        _core.Handle.__init__(self, other, result)
        return self

    if TYPE_CHECKING:
        name: str
        """The name that matches this operation across ranks."""

        def done(self) -> bool:
            """Returns whether the operation has completed, including its work on the GPU."""

        poll = done

        def wait(self, timeout: float | None = None) -> T:
            """Blocks until the operation completes, and returns its result or raises its error.

            For CUDA tensors, blocks by default only until the operation is enqueued on the GPU.

            Raises:
                WaitTimeoutError: ``timeout`` seconds have passed. The operation continues, and
                    ``wait`` may be called again.
            """

        def __call__(self) -> T:
            """Calls ``wait()``."""

    def then(self, make: Callable[[T], U]) -> Handle[U]:
        """Returns a handle for the same operation whose result is ``make(self.wait())``."""
        return _MappedHandle(self, lambda: make(self.wait()))

    def __repr__(self) -> str:
        return f"<Handle '{self.name}' {'done' if self.done() else 'pending'}>"


class Epilogue:
    """The kernels that the first ``wait`` of a handle enqueues, such as a copy to a strided tensor.

    They run on the waiting stream, which may differ from those of the tensors and of later waits.
    """

    __slots__ = ("_event",)

    def __init__(self) -> None:
        self._event: torch.cuda.Event | None = None

    def order(self, handle: _core.Handle, result: object) -> None:
        """Makes ``result`` usable on the current stream. The first call must follow the kernels."""
        if (gpu := handle._gpu()) is None:
            return
        stream = torch.cuda.current_stream(gpu)
        if self._event is None:
            self._event = stream.record_event()
        else:
            stream.wait_event(self._event)
        record_current_stream(result)

    def is_pending(self) -> bool:
        """Returns whether the GPU has yet to finish kernels that have been enqueued."""
        return self._event is not None and not self._event.query()  # type: ignore[no-untyped-call]


class _MappedHandle(Handle[T]):
    """A handle whose result ``finish`` computes after the operation has completed."""

    __slots__ = ("_epilogue", "_finish", "_lock", "_mapped_result")

    def __new__(cls, other: Handle[Any], finish: Callable[[], T]) -> _MappedHandle[T]:
        return super().__new__(cls, other)

    def __init__(self, other: Handle[Any], finish: Callable[[], T]) -> None:
        self._finish: Callable[[], T] | None = finish  # runs once
        self._mapped_result: T | None = None
        self._epilogue = Epilogue()
        self._lock = threading.Lock()

    def wait(self, timeout: float | None = None) -> T:
        """See ``Handle.wait``."""
        super().wait(timeout)
        with self._lock:
            if self._finish is not None:
                self._mapped_result = self._finish()
                self._finish = None
            self._epilogue.order(self, self._mapped_result)
        return cast(T, self._mapped_result)

    def done(self) -> bool:
        """See ``Handle.done``."""
        return super().done() and not self._epilogue.is_pending()

    poll = done


def _require_handle(handle: Handle[T]) -> Handle[T]:
    if not isinstance(handle, Handle):
        raise UsageError(f"expected a Handle from an _async operation, got {type(handle).__name__}")
    return handle


def poll(handle: Handle[Any]) -> bool:
    """Returns whether an asynchronous operation has completed, including its work on the GPU."""
    return _require_handle(handle).done()


def synchronize(handle: Handle[T]) -> T:
    """Waits for an asynchronous operation, and returns its result or raises its error.

    For CUDA tensors, the current stream waits for the operation. See ``Handle`` for the host.
    """
    return handle.wait() if isinstance(handle, Handle) else _require_handle(handle).wait()


def wait_all(handles: Iterable[Handle[Any]]) -> None:
    """Waits for all handles, then raises the first error, if any."""
    first: HoraError | None = None
    for handle in handles:
        try:
            handle.wait()
        except HoraError as error:
            first = first or error
    if first is not None:
        try:
            raise first
        finally:
            del first  # a reference cycle would keep the tensors of the callers alive
