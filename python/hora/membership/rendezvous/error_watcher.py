"""A thread that forwards errors from the bootstrap store to the ranks waiting in the engine."""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable

from hora.membership.topology import Bootstrap

_POLL_S = 0.2
_JOIN_TIMEOUT_S = 2.0
_BROADCAST_S = 5.0
_LINGER_S = 1.0


class ErrorWatcher:
    """Polls for a published error until ``close`` or exit, and broadcasts the first one.

    ``read_error`` returns "" if there is no error; polling stops if it raises. After an error, the
    watcher calls ``unpublish`` so that no more ranks find the endpoint, then repeats the broadcast
    for a few seconds. A late rank either receives the broadcast, or is disconnected and reads the
    error from the store. To give late ranks time, rank 0 delays its exit by up to a second.
    """

    def __init__(
        self, bootstrap: Bootstrap, read_error: Callable[[], str], unpublish: Callable[[], None]
    ) -> None:
        self._bootstrap = bootstrap
        self._read_error = read_error
        self._unpublish = unpublish
        self._error_time = 0.0
        self._owner_pid = os.getpid()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="hora-error-watcher", daemon=True)
        self._thread.start()
        atexit.register(self.close_after_failure)

    def close(self) -> None:
        """Stops the thread. Safe in a forked child, which has no such thread."""
        atexit.unregister(self.close_after_failure)
        self._closed.set()
        if os.getpid() == self._owner_pid:
            self._thread.join(_JOIN_TIMEOUT_S)

    def close_after_failure(self) -> None:
        """Stops the thread. After a broadcast, rank 0 first gives late ranks time to read it."""
        if self._error_time and self._bootstrap.rank == 0 and os.getpid() == self._owner_pid:
            time.sleep(max(0.0, self._error_time + _LINGER_S - time.monotonic()))
        self.close()

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                message = self._read_error()
            except (OSError, RuntimeError):
                return
            if message:
                self._broadcast(message)
                return
            self._closed.wait(_POLL_S)

    def _broadcast(self, message: str) -> None:
        self._error_time = time.monotonic()
        deadline = self._error_time + _BROADCAST_S
        self._unpublish()
        while True:
            self._bootstrap.broadcast_init_error(-1, message)
            if self._closed.wait(_POLL_S) or time.monotonic() >= deadline:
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
