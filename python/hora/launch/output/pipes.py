"""Non-blocking reads from pipes, such as the stdout and stderr of the ranks on this host."""

from __future__ import annotations

import os
import selectors
from collections.abc import Callable
from functools import partial

from hora.launch.output.terminal import STDERR, STDOUT

BACKLOG_LIMIT_BYTES = 1 << 20  # reading pauses while this much output is unwritten
_READ_BYTES = 64 << 10


class PipeReader:
    """Passes the data of a pipe to ``on_data``. Calls ``on_end`` once, at EOF or on ``stop``."""

    def __init__(
        self,
        pipe: int,
        selector: selectors.BaseSelector,
        on_data: Callable[[bytes], None],
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self._selector = selector
        self._on_data = on_data
        self._on_end = on_end
        self.is_reading = self._has_ended = False
        self.set_reading(True)

    def set_reading(self, enabled: bool) -> None:
        """Resumes or pauses reading. A full pipe blocks its writer."""
        if enabled == self.is_reading or self._has_ended:
            return
        self.is_reading = enabled
        if enabled:
            self._selector.register(self._pipe, selectors.EVENT_READ, self.read)
        else:
            self._selector.unregister(self._pipe)

    def read(self) -> bool:
        """Reads once. Returns whether more data may be available."""
        try:
            data = b"" if self._has_ended else os.read(self._pipe, _READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # sshd may pass a socket, which its peer can reset
            data = b""
        if data:
            self._on_data(data)
        else:
            self.stop()
        return bool(data)

    def finish(self) -> None:
        """Reads the available data, and then stops."""
        while self.read():
            pass
        self.stop()

    def stop(self) -> None:
        """Ends reading. The pipe stays open."""
        if not self._has_ended:
            self.set_reading(False)
            self._has_ended = True
            self._on_end()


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
        self._readers: dict[tuple[int, int], PipeReader] = {}  # by rank and fd
        self.is_reading = True

    def add(self, rank: int, stdout: int, stderr: int) -> None:
        """Takes ownership of both pipes of a rank."""
        for fd, pipe in ((STDOUT, stdout), (STDERR, stderr)):
            on_data = partial(self._on_data, rank, fd)
            on_end = partial(self._close, rank, fd, pipe)
            self._readers[rank, fd] = PipeReader(pipe, self._selector, on_data, on_end)
            self._readers[rank, fd].set_reading(self.is_reading)

    def set_reading(self, enabled: bool) -> None:
        """Resumes or pauses reading from all pipes."""
        if enabled != self.is_reading:
            self.is_reading = enabled
            for reader in self._readers.values():
                reader.set_reading(enabled)

    def drain(self, rank: int) -> None:
        """Reads the remaining output of an exited rank. One read empties a pipe."""
        for reader in self._readers_of(rank):
            reader.read()

    def finish(self) -> None:
        """Reads and closes all pipes. Call it once no process holds the write ends."""
        for reader in list(self._readers.values()):
            reader.finish()

    def finish_rank(self, rank: int) -> None:
        """Reads and closes the pipes of one rank, for example before it is replaced."""
        for reader in self._readers_of(rank):
            reader.finish()

    def _readers_of(self, rank: int) -> list[PipeReader]:
        return [self._readers[rank, fd] for fd in (STDOUT, STDERR) if (rank, fd) in self._readers]

    def _close(self, rank: int, fd: int, pipe: int) -> None:
        del self._readers[rank, fd]
        os.close(pipe)
        self._on_close(rank, fd)
