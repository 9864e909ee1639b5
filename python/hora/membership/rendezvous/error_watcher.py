"""Forwards errors from the bootstrap store to the ranks waiting in the engine."""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Protocol

from hora.membership.topology import Bootstrap

_JOIN_TIMEOUT_S = 2.0
_BROADCAST_S = 5.0
_REBROADCAST_INTERVAL_S = 0.2
_LINGER_S = 1.0


class ErrorSource(Protocol):
    """A store in which ranks publish why they cannot join."""

    def wait_for_error(self) -> str:
        """Blocks until an error is published and returns it. Returns "" if cancelled."""

    def cancel_wait(self) -> None:
        """Ends the present or next ``wait_for_error``. Any thread may call it."""


class ErrorWatcher:
    """Waits for a published error until ``close`` or exit, and broadcasts the first one.

    Each source has a thread, which ends if the source raises. After an error, the watcher calls
    ``unpublish`` so that no more ranks find the endpoint, then repeats the broadcast for a few
    seconds. A late rank either receives the broadcast, or is disconnected and reads the error from
    the store. To give late ranks time, rank 0 delays its exit by up to a second.
    """

    def __init__(
        self, bootstrap: Bootstrap, sources: Sequence[ErrorSource], unpublish: Callable[[], None]
    ) -> None:
        self._bootstrap = bootstrap
        self._sources = sources
        self._unpublish = unpublish
        self._error_time = 0.0
        self._owner_pid = os.getpid()
        self._closed = threading.Event()
        self._broadcast_lock = threading.Lock()  # The first thread with an error keeps it.
        self._threads = [
            threading.Thread(target=self._run, args=[each], name="hora-error-watcher", daemon=True)
            for each in sources
        ]
        for thread in self._threads:
            thread.start()
        atexit.register(self.close_after_failure)

    def close(self) -> None:
        """Stops the threads. Idempotent, and safe in a forked child, which has no such threads."""
        atexit.unregister(self.close_after_failure)
        if self._closed.is_set() or os.getpid() != self._owner_pid:
            return
        self._closed.set()
        for source in self._sources:
            with contextlib.suppress(OSError, RuntimeError):  # Then its wait fails too.
                source.cancel_wait()
        for thread in self._threads:
            thread.join(_JOIN_TIMEOUT_S)

    def close_after_failure(self) -> None:
        """Stops the threads. After a broadcast, rank 0 first gives late ranks time to read it."""
        if self._error_time and self._bootstrap.rank == 0 and os.getpid() == self._owner_pid:
            time.sleep(max(0.0, self._error_time + _LINGER_S - time.monotonic()))
        self.close()

    def _run(self, source: ErrorSource) -> None:
        try:
            message = source.wait_for_error()
        except (OSError, RuntimeError):
            return
        if message and self._broadcast_lock.acquire(blocking=False):
            self._broadcast(message)

    def _broadcast(self, message: str) -> None:
        self._error_time = time.monotonic()
        deadline = self._error_time + _BROADCAST_S
        self._unpublish()
        while True:
            self._bootstrap.broadcast_init_error(-1, message)
            if self._closed.wait(_REBROADCAST_INTERVAL_S) or time.monotonic() >= deadline:
                return
            self._drop_pending_connections()

    def _drop_pending_connections(self) -> None:
        """Disconnects the ranks queued on rank 0's listener, which no longer accepts them."""
        if self._bootstrap.listen_fd is None:
            return
        with (
            contextlib.suppress(OSError),  # The queue is empty, or the listener is closed.
            socket.socket(fileno=os.dup(self._bootstrap.listen_fd)) as listener,
        ):
            listener.setblocking(False)
            while True:
                listener.accept()[0].close()
