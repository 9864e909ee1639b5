"""Non-blocking reads from the stdout and stderr pipes of the ranks on this host."""

from __future__ import annotations

import os
import selectors
from collections.abc import Callable
from functools import partial

from hora.launch.output.terminal import STDERR, STDOUT

BACKLOG_LIMIT_BYTES = 1 << 20  # reading pauses while this much output is unwritten
_READ_BYTES = 64 << 10


class OutputPipes:
    """Owns the read ends. Calls ``on_data(rank, fd, data)``, and ``on_close(rank, fd)`` at EOF."""

    def __init__(
        self,
        selector: selectors.BaseSelector,
        on_data: Callable[[int, int, bytes], None],
        on_close: Callable[[int, int], None],
    ) -> None:
        self._selector = selector
        self._on_data = on_data
        self._on_close = on_close
        self._open: dict[tuple[int, int], int] = {}  # (rank, fd) → pipe
        self.is_reading = True

    def add(self, rank: int, stdout: int, stderr: int) -> None:
        """Takes ownership of both pipes of a rank."""
        for fd, pipe in ((STDOUT, stdout), (STDERR, stderr)):
            os.set_blocking(pipe, False)
            self._open[rank, fd] = pipe
            if self.is_reading:
                self._register(rank, fd)

    def set_reading(self, enabled: bool) -> None:
        """Resumes or pauses reading. A full pipe blocks its writer."""
        if enabled == self.is_reading:
            return
        self.is_reading = enabled
        for (rank, fd), pipe in self._open.items():
            if enabled:
                self._register(rank, fd)
            else:
                self._selector.unregister(pipe)

    def drain(self, rank: int) -> None:
        """Reads the remaining output of an exited rank. One read empties a pipe."""
        for fd in (STDOUT, STDERR):
            self._read(rank, fd)

    def finish(self) -> None:
        """Reads and closes all pipes. Call it once no process holds the write ends."""
        for rank, _ in list(self._open):
            self.finish_rank(rank)

    def finish_rank(self, rank: int) -> None:
        """Reads and closes the pipes of one rank, for example before it is replaced."""
        for fd in (STDOUT, STDERR):
            while self._read(rank, fd):
                pass
            if (rank, fd) in self._open:
                self._close(rank, fd)

    def _register(self, rank: int, fd: int) -> None:
        action = partial(self._read, rank, fd)
        self._selector.register(self._open[rank, fd], selectors.EVENT_READ, action)

    def _read(self, rank: int, fd: int) -> bool:
        """Reads once. Returns whether more data may be available."""
        pipe = self._open.get((rank, fd))
        if pipe is None:  # it has been closed
            return False
        try:
            data = os.read(pipe, _READ_BYTES)
        except BlockingIOError:
            return False
        if data:
            self._on_data(rank, fd, data)
        else:
            self._close(rank, fd)
        return bool(data)

    def _close(self, rank: int, fd: int) -> None:
        pipe = self._open.pop((rank, fd))
        if self.is_reading:
            self._selector.unregister(pipe)
        os.close(pipe)
        self._on_close(rank, fd)
