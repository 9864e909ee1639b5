"""Forwards the standard output and error of Spark tasks to streams in the driver."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Iterator
from typing import TextIO

from hora.spark.driver_link import Link

_MAX_LINE_CHARACTERS = 64 << 10
_DRAIN_TIMEOUT_S = 2.0  # a child process of the rank may keep the pipe open


class OutputWriter:
    """Writes the ranks' lines in the driver. Thread-safe.

    Output is forwarded only if an argument asks for it; ``is_enabled`` is False otherwise.
    """

    def __init__(self, stdout: TextIO | None, stderr: TextIO | None, timestamps: bool) -> None:
        self.is_enabled = stdout is not None or stderr is not None or timestamps
        self._streams = {1: stdout or sys.stdout, 2: stderr or sys.stderr}
        self._timestamps = timestamps
        self._lock = threading.Lock()

    def write(self, rank: int, fd: int, line: str) -> None:
        """Writes a line that ``rank`` wrote to descriptor 1 or 2."""
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S ") if self._timestamps else ""
        with self._lock:
            self._streams[fd].write(f"{timestamp}[{rank}] {line}\n")
            self._streams[fd].flush()


@contextlib.contextmanager
def forward_output(link: Link, rank: int) -> Iterator[None]:
    """Sends the lines that this process writes to descriptors 1 and 2 as "output" messages."""

    def forward(pipe_fd: int, fd: int) -> None:
        with open(pipe_fd, encoding="utf-8", errors="replace") as pipe:
            while line := pipe.readline(_MAX_LINE_CHARACTERS):
                link.send("output", rank, fd, line.removesuffix("\n"))

    with contextlib.ExitStack() as stack:
        for fd, stream in ((1, sys.stdout), (2, sys.stderr)):
            stream.flush()
            read_end, write_end = os.pipe()
            thread = threading.Thread(target=forward, args=[read_end, fd], daemon=True)
            thread.start()
            original = os.dup(fd)
            stack.callback(thread.join, _DRAIN_TIMEOUT_S)
            stack.callback(os.close, original)
            stack.callback(os.dup2, original, fd)
            stack.callback(stream.flush)
            os.dup2(write_end, fd)
            os.close(write_end)
        yield
