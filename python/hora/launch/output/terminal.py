"""Non-blocking writes to the launcher's own stdout and stderr.

On a terminal, the unfinished line of rank 0 (a progress bar or a debugger prompt) is the *live
line*: it stays at the bottom, and other ranks' lines are printed above it. To a file or pipe, every
finished line is written unchanged, including carriage returns. An unfinished line is written there
only on request, and is repeated in full if another line interrupts it.
"""

from __future__ import annotations

import errno
import os
import re
import select
import selectors
import shutil
from collections.abc import Callable, Sequence

from hora._internal.memfd import memfd_create

STDOUT = 1
STDERR = 2
_ERASE_LINE = b"\r\x1b[K"
# When poll reports "writable", a pipe accepts PIPE_BUF bytes, and a terminal accepts fewer.
_PIPE_CHUNK_BYTES = 4096
_TERMINAL_CHUNK_BYTES = 256
# Matches an ANSI control sequence, which has no width, or a run of other characters.
_CODE_OR_TEXT = re.compile(r"(\x1b\[[0-?]*[ -/]*[@-~])|([^\x1b]+|\x1b)")


class DescriptorWriter:
    """A non-blocking writer that buffers what the descriptor does not accept."""

    def __init__(
        self, fd: int, selector: selectors.BaseSelector, on_error: Callable[[int, OSError], None]
    ) -> None:
        self._fd = fd
        self._selector = selector
        self._on_error = on_error
        self._buffer = bytearray()
        self._chunk = _TERMINAL_CHUNK_BYTES if os.isatty(fd) else _PIPE_CHUNK_BYTES
        self._poller = select.poll()
        self._poller.register(fd, select.POLLOUT)
        self._is_waiting = False
        self._is_broken = False

    @property
    def backlog_bytes(self) -> int:
        """The number of buffered bytes."""
        return len(self._buffer)

    def write(self, data: bytes) -> None:
        """Queues ``data`` for the next ``pump``; after an error on the descriptor, drops it."""
        if not self._is_broken:
            self._buffer += data

    def pump(self) -> None:
        """Writes as much as the descriptor takes without blocking."""
        try:
            while self._buffer and self._poller.poll(0):
                written = os.write(self._fd, self._buffer[: self._chunk])
                del self._buffer[:written]
        except OSError as error:
            self._is_broken = True
            self._buffer.clear()
            self._on_error(self._fd, error)
        self._watch_writable(bool(self._buffer))

    def abandon(self) -> bytes:
        """Returns the buffered data and drops later writes. Call it before the fd is closed."""
        self._is_broken = True
        unwritten, self._buffer = bytes(self._buffer), bytearray()
        self._watch_writable(False)
        return unwritten

    def _watch_writable(self, wait: bool) -> None:
        if wait and not self._is_waiting:
            self._selector.register(self._fd, selectors.EVENT_WRITE, self.pump)
        elif self._is_waiting and not wait:
            self._selector.unregister(self._fd)
        self._is_waiting = wait


class Terminal:
    """The launcher's stdout and stderr, with the live line. Main thread only; never blocks.

    ``on_closed`` is called when the reader of stdout or stderr has exited (EPIPE). After any other
    error, such as a full disk or a hangup, the output is dropped and the job continues.
    """

    def __init__(self, selector: selectors.BaseSelector, on_closed: Callable[[], None]) -> None:
        self._selector = selector
        self._on_closed = on_closed
        self._writers = {fd: DescriptorWriter(fd, selector, self._on_write_error) for fd in (1, 2)}
        self._is_tty = {fd: os.isatty(fd) for fd in (STDOUT, STDERR)}
        self._live = b""
        self._live_fd = STDOUT
        self._unfinished = {STDOUT: b"", STDERR: b""}  # the last line of a file or pipe so far

    @property
    def backlog_bytes(self) -> int:
        """The number of bytes that are buffered for both descriptors."""
        return sum(writer.backlog_bytes for writer in self._writers.values())

    def flush(self) -> None:
        """Writes as much as possible. Called once per iteration of the event loop."""
        for writer in self._writers.values():
            writer.pump()

    def is_tty(self, fd: int) -> bool:
        """Whether ``fd`` (STDOUT or STDERR) is a terminal."""
        return self._is_tty[fd]

    def line(self, fd: int, text: bytes, end: bytes = b"\n") -> None:
        """Shows a line, which is unfinished without ``end``. The live line moves below it."""
        if self._live and self._is_tty[fd]:
            self._writers[fd].write(_ERASE_LINE + text + end + self._live)
            return
        other = STDOUT + STDERR - fd
        if self._unfinished[other] and os.path.sameopenfile(fd, other):
            self._writers[fd].write(b"\n")
            self._unfinished[other] = b""
        start = self._unfinished[fd]
        rest = text[len(start) :] if text.startswith(start) else b"\n" + text
        self._writers[fd].write(rest + end)
        self._unfinished[fd] = b"" if end else text

    def live(self, fd: int, text: bytes) -> None:
        """Replaces the live line. b"" removes it if it belongs to ``fd``."""
        if not self._is_tty[fd] or (not text and (not self._live or self._live_fd != fd)):
            return
        self._live = _shorten(text, shutil.get_terminal_size().columns)
        self._live_fd = fd
        self._writers[fd].write(_ERASE_LINE + self._live)

    def close_live(self) -> None:
        """Turns the live line into a finished line."""
        if self._live:
            self._writers[self._live_fd].write(b"\n")
            self._live = b""

    def note(self, text: str) -> None:
        """Prints one of the launcher's own messages on stderr."""
        self.line(STDERR, f"hora: {text}".encode(errors="replace"))

    def detach_output(self) -> None:
        """Releases stdout and stderr, and keeps all further output in memory."""
        self._live = b""
        for fd in (STDOUT, STDERR):
            memory = memfd_create("hora-output")
            self._replace(fd, memory, b"")
            os.close(memory)

    def attach_output(self, outputs: Sequence[int]) -> None:
        """Duplicates ``outputs`` as stdout and stderr, and replays the output kept in memory."""
        for fd, output in zip((STDOUT, STDERR), outputs, strict=True):
            self._replace(fd, output, os.pread(fd, os.fstat(fd).st_size, 0))

    def _replace(self, fd: int, other: int, first: bytes) -> None:
        unwritten = self._writers[fd].abandon()
        os.dup2(other, fd)
        self._is_tty[fd] = os.isatty(fd)
        self._unfinished[fd] = b""
        self._writers[fd] = DescriptorWriter(fd, self._selector, self._on_write_error)
        self._writers[fd].write(first + unwritten)

    def _on_write_error(self, fd: int, error: OSError) -> None:
        if error.errno == errno.EPIPE:
            self._on_closed()
        elif fd == STDOUT:
            self.note(f"standard output cannot be written ({error.strerror}); the job continues")


def _shorten(text: bytes, columns: int) -> bytes:
    """Truncates text that would wrap, since only one row can be erased. Keeps control codes."""
    if len(text) < columns:
        return text
    remaining = columns - 1
    kept = []
    for code, shown in _CODE_OR_TEXT.findall(text.decode(errors="ignore")):
        kept.append(code or shown[:remaining])
        remaining -= len(kept[-1]) if shown else 0
    return "".join(kept).encode()
