"""What ties a job to the ``horarun`` that its user sees, or to the one that adopts it."""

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
from hora.launch.supervisor.adoption import WELCOME, is_same_user


class ParentWatch:
    """Owns a descriptor that ends with the launcher. Main thread only; nothing blocks.

    ``on_lost`` is called when the launcher is gone, and no other one may come.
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
        self._door: socket.socket | None = None
        self._timeout_s = 0.0
        self._is_adopted = False
        self._fd: int | None = None
        self._deadline: float | None = None  # while there is no launcher
        self._tie(fd)

    def allow_adoption(self, door: socket.socket, timeout_s: float) -> None:
        """Lets the job go on for so long without a launcher; the next one comes to this door."""
        self._door, self._timeout_s = door, timeout_s
        self._selector.register(door, selectors.EVENT_READ, partial(self._let_in, door))

    @property
    def is_loose(self) -> bool:
        """Whether the job waits for another launcher."""
        return self._deadline is not None

    def seconds_left(self) -> float | None:
        """Until it gives that up."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())

    def tick(self) -> None:
        """Called once per turn of the loop."""
        if self.seconds_left() == 0:
            self._deadline = None
            self._on_lost()

    def close(self, exit_code: int) -> None:
        """Tells the code to a launcher that is not the parent of this process."""
        if self._door:
            self._door.close()  # first: the next job may start at once
        if self._is_adopted and self._fd is not None:
            with contextlib.suppress(OSError):
                os.write(self._fd, str(exit_code).encode())

    def _tie(self, fd: int) -> None:
        self._fd, self._deadline = fd, None
        self._selector.register(fd, selectors.EVENT_READ, partial(self._listen, fd))

    def _listen(self, fd: int) -> None:
        with contextlib.suppress(OSError):
            if said := os.read(fd, 1):
                signal.raise_signal(said[0])
                return
        self._selector.unregister(fd)
        os.close(fd)
        self._fd = None
        self._deadline = time.monotonic() + self._timeout_s
        if self._door:
            self._terminal.detach_output()

    def _let_in(self, door: socket.socket) -> None:
        with contextlib.suppress(OSError):
            line, _ = door.accept()
            if is_same_user(line):
                self._selector.register(line, selectors.EVENT_READ, partial(self._greet, line))
            else:
                line.close()

    def _greet(self, line: socket.socket) -> None:
        self._selector.unregister(line)
        outputs: list[int] = []
        with line, contextlib.suppress(OSError):
            outputs = socket.recv_fds(line, 16, 2)[1]
            if self.is_loose and len(outputs) == 2:
                line.send(WELCOME)
                self._terminal.attach_output(outputs)
                self._terminal.note("this horarun has adopted the job")
                self._is_adopted = True
                self._tie(line.detach())
        for fd in outputs:
            os.close(fd)
