"""Horovod's base class for data loaders, and prefetching on a background thread."""

from __future__ import annotations

import logging
import sys
import threading
import weakref
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from hora.errors import UsageError

_logger = logging.getLogger("hora.data")
_END = object()
_prefetchers: weakref.WeakSet[_Prefetcher] = weakref.WeakSet()  # of the unfinished passes


class BaseDataLoader:
    """Base class of a data loader. A subclass defines ``__len__`` and ``_iterate``."""

    def __len__(self) -> int:
        """Returns the number of batches in one iteration."""
        raise NotImplementedError(f"{type(self).__name__} does not define __len__")

    def _iterate(self) -> Iterator[Any]:
        """Yields the batches of one iteration."""
        raise NotImplementedError(f"{type(self).__name__} does not define _iterate")

    def _process_batch(self, batch: Any) -> Any:
        """Transforms a batch on the consumer's thread, just before it is yielded."""
        return batch

    def __iter__(self) -> Iterator[Any]:
        for batch in self._iterate():
            yield self._process_batch(batch)


class AsyncDataLoaderMixin:
    """A mixin that runs a loader's ``_iterate`` on a background thread to prefetch batches.

        class Batches(AsyncDataLoaderMixin, BaseDataLoader):  # the mixin comes first
            def __len__(self): ...
            def _iterate(self): ...  # yields batches

    Each iteration over the loader has its own thread. The thread stops when the iteration ends or
    is abandoned, when a new one starts, or on ``close_async_loader``. An exception in ``_iterate``
    is raised to the consumer after the batches that preceded it.

    Args:
        async_loader_queue_size: Maximum number of prefetched batches. 0 disables the thread.
        debug_data_loader: Log every queued batch (logger ``hora.data``, level INFO).
        *args: Passed on to the loader, as are other keyword arguments.
    """

    def __init__(
        self,
        async_loader_queue_size: int = 64,
        debug_data_loader: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> None:
        if not isinstance(async_loader_queue_size, int) or async_loader_queue_size < 0:
            raise UsageError(
                f"async_loader_queue_size={async_loader_queue_size!r} must be an integer >= 0"
            )
        self.async_loader_queue_size = async_loader_queue_size
        self.debug_data_loader = debug_data_loader
        self._pass: _Prefetcher | None = None
        super().__init__(*args, **kwargs)

    def __iter__(self) -> Iterator[Any]:
        if self.async_loader_queue_size == 0:
            yield from super().__iter__()  # type: ignore[misc]
            return
        self.close_async_loader()
        prefetcher = _Prefetcher(
            self._iterate(),  # type: ignore[attr-defined]
            self.async_loader_queue_size,
            self.debug_data_loader,
        )
        self._pass = prefetcher
        try:
            while (batch := prefetcher.take()) is not _END:
                yield self._process_batch(batch)  # type: ignore[attr-defined]
        finally:
            prefetcher.stop()

    def close_async_loader(self, timeout: float = 10.0) -> None:
        """Stops the thread and discards the queued batches. The loader may be iterated again.

        Waits at most ``timeout`` seconds, then logs a warning. A thread that is still inside
        ``_iterate`` exits when that call returns.
        """
        prefetcher, self._pass = self._pass, None
        if prefetcher is not None:
            prefetcher.close(timeout)


def read_ahead(batches: Iterable[Any], capacity: int) -> Iterator[Any]:
    """Yields ``batches`` while a background thread prefetches up to ``capacity`` of them.

    Closing the iterator early waits up to 10 s for the thread to finish its current batch.
    """
    prefetcher = _Prefetcher(batches, capacity, verbose=False)
    try:
        while (batch := prefetcher.take()) is not _END:
            yield batch
    finally:
        prefetcher.close()


def is_reading_ahead() -> bool:
    """Returns whether a background thread loads the batches of an unfinished pass."""
    return bool(_prefetchers)


class _Prefetcher:
    """A thread that reads one pass of a loader into a bounded queue.

    Thread-safe. ``take`` blocks until a batch is available, the pass ends, or ``stop`` is called.
    """

    # At exit, the thread no longer runs and may hold the lock, and the module may be cleared.
    _is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self, batches: Iterable[Any], capacity: int, verbose: bool) -> None:
        self._batches = batches
        self._capacity = capacity
        self._verbose = verbose
        self._changed = threading.Condition()
        self._queue: deque[Any] = deque()
        self._ended = False
        self._stopped = False
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._read, name="hora-loader", daemon=True)
        _prefetchers.add(self)
        self._thread.start()

    def take(self) -> Any:
        with self._changed:
            self._changed.wait_for(lambda: self._queue or self._ended or self._stopped)
            if self._queue:
                self._changed.notify_all()
                return self._queue.popleft()
            error, self._error = self._error, None
        if error is not None:
            raise error
        return _END

    def stop(self) -> None:
        if self._is_finalizing():
            return
        _prefetchers.discard(self)
        with self._changed:
            self._stopped = True
            self._queue.clear()
            self._changed.notify_all()

    def close(self, timeout: float = 10.0) -> None:
        self.stop()
        if not self._is_finalizing() and self._thread is not threading.current_thread():
            self._thread.join(timeout)
            if self._thread.is_alive():
                _logger.warning(
                    "timed out after %g s waiting for the prefetch thread; it exits after its "
                    "current batch",
                    timeout,
                )

    def _read(self) -> None:
        error: BaseException | None = None
        try:
            for index, batch in enumerate(self._batches):
                if not self._put(batch):
                    break
                if self._verbose:
                    _logger.info("batch %d is queued", index)
        except BaseException as caught:  # raised again on the consumer's thread
            error = caught
        with self._changed:
            self._ended = True
            self._error = error
            self._changed.notify_all()

    def _put(self, batch: Any) -> bool:
        """Queues a batch, blocking while the queue is full. Returns False after ``stop``."""
        with self._changed:
            self._changed.wait_for(lambda: len(self._queue) < self._capacity or self._stopped)
            if not self._stopped:
                self._queue.append(batch)
                self._changed.notify_all()
            return not self._stopped
