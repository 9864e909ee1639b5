"""The job's connection to the ``horarun`` process that started it, or to one that adopts it."""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import socket
import time
from collections.abc import Callable
from functools import partial

from hora.launch.output.terminal import Terminal
from hora.launch.supervisor.adoption import ACCEPTED, is_same_user


class ParentWatch:
    """Owns a descriptor that reaches EOF when the launcher exits. Main thread only; never blocks.

    ``on_lost`` is called once the launcher has exited and no other one has adopted the job in time.
    """

    def __init__(
        self,
        fd: int,
        selector: selectors.BaseSelector,
        terminal: Terminal,
        on_lost: Callable[[], None],
    ) -> None:
        self._selector = selector
        self._terminal = terminal
        self._on_lost = on_lost
        self._listener: socket.socket | None = None
        self._timeout_s = 0.0
        self._is_adopted = False
        self._fd: int | None = None
        self._deadline: float | None = None  # set while the job has no launcher
        self._watch(fd)

    def allow_adoption(self, listener: socket.socket, timeout_s: float) -> None:
        """Lets the job wait ``timeout_s`` for a new launcher to connect to ``listener``."""
        self._listener = listener
        self._timeout_s = timeout_s
        self._selector.register(listener, selectors.EVENT_READ, partial(self._accept, listener))

    @property
    def is_orphaned(self) -> bool:
        """Whether the job waits for another launcher."""
        return self._deadline is not None

    def seconds_left(self) -> float | None:
        """Returns the time left for an adoption, or None while the job has a launcher."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def tick(self) -> None:
        """Calls ``on_lost`` if the time for an adoption has expired."""
        if self.seconds_left() == 0:
            self._deadline = None
            self._on_lost()

    def close(self, exit_code: int) -> None:
        """Sends the exit code to an adopting launcher, which cannot get it from waitpid."""
        if self._listener:
            self._listener.close()  # first, because the next job may start right away
        if self._is_adopted and self._fd is not None:
            with contextlib.suppress(OSError):
                os.write(self._fd, str(exit_code).encode())

    def _watch(self, fd: int) -> None:
        self._fd = fd
        self._deadline = None
        self._selector.register(fd, selectors.EVENT_READ, partial(self._read, fd))

    def _read(self, fd: int) -> None:
        with contextlib.suppress(OSError):
            if data := os.read(fd, 1):
                signal.raise_signal(data[0])
                return
        self._selector.unregister(fd)
        os.close(fd)
        self._fd = None
        self._deadline = time.monotonic() + self._timeout_s
        if self._listener:
            self._terminal.detach_output()

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            connection, _ = listener.accept()
            if is_same_user(connection):
                self._selector.register(
                    connection, selectors.EVENT_READ, partial(self._handle_adoption, connection)
                )
            else:
                connection.close()

    def _handle_adoption(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        outputs: list[int] = []
        with connection, contextlib.suppress(OSError):
            outputs = socket.recv_fds(connection, 16, 2)[1]
            if self.is_orphaned and len(outputs) == 2:
                connection.send(ACCEPTED)
                self._terminal.attach_output(outputs)
                self._terminal.note("this horarun has adopted the job")
                self._is_adopted = True
                self._watch(connection.detach())
        for fd in outputs:
            os.close(fd)
