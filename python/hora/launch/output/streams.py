"""Line-by-line display of the ranks' output, and its copies in ``--output-dir``."""

from __future__ import annotations

import os
import re
import selectors
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

from hora.launch.output.interrupts import InterruptFilter, Interrupts
from hora.launch.output.pipes import BACKLOG_LIMIT_BYTES, OutputPipes
from hora.launch.output.stdout_ranks import StdoutRanks
from hora.launch.output.terminal import STDERR, STDOUT, Terminal
from hora.launch.output.tracebacks import TracebackFilter, Tracebacks

LINE_LIMIT_BYTES = 1 << 20
_TAIL_LINES = 20
_PROMPT_DELAY_S = 1.0  # the silence after which an unfinished line of rank 0 counts as a prompt
_COLORS = (36, 32, 33, 34, 35, 96)  # red is reserved for stderr
_NAMES = {STDOUT: "stdout", STDERR: "stderr"}
# A "\r" at the very end stays pending: the next byte tells whether it belongs to a "\r\n".
_LINE_END = re.compile(rb"\r?\n|\r(?!\Z)")


@dataclass(frozen=True)
class OutputStyle:
    """The format of the ranks' output. No files are written if ``directory`` is None."""

    prefix: bool = True
    timestamp: bool = False
    quiet: bool = False
    directory: Path | None = None
    append: bool = False  # append to existing files
    stdout_ranks: StdoutRanks | None = None  # None: all ranks

    def shows(self, rank: int, fd: int) -> bool:
        """Returns whether the STDOUT or STDERR of a rank is displayed."""
        is_selected = fd == STDERR or self.stdout_ranks is None or rank in self.stdout_ranks
        return is_selected and not self.quiet


@dataclass(frozen=True)
class Line:
    """One line without its terminator. It is ``overwritten`` if a bare carriage return ends it."""

    text: bytes
    overwritten: bool = False


class LineSplitter:
    """Holds the unfinished line of one stream, at most ``LINE_LIMIT_BYTES`` of it."""

    def __init__(self) -> None:
        self.pending = b""  # the unfinished line so far

    def feed(self, data: bytes) -> list[Line]:
        """Returns the lines that ``data`` completes. Splits a line that exceeds the limit."""
        buffer = self.pending + data
        lines = []
        start = 0
        for end in _LINE_END.finditer(buffer):
            lines.append(Line(buffer[start : end.start()], overwritten=end.group() == b"\r"))
            start = end.end()
        while len(buffer) - start > LINE_LIMIT_BYTES:
            lines.append(Line(buffer[start : start + LINE_LIMIT_BYTES]))
            start += LINE_LIMIT_BYTES
        self.pending = buffer[start:]
        return lines

    def flush(self) -> list[Line]:
        """Returns the unfinished line as the last one; called at the end of the stream."""
        pending, self.pending = self.pending.removesuffix(b"\r"), b""
        return [Line(pending)] if pending else []


class RankStream:
    """The stdout or stderr of one rank, displayed line by line and optionally saved unchanged."""

    def __init__(
        self,
        rank: int,
        fd: int,
        style: OutputStyle,
        terminal: Terminal,
        filters: tuple[InterruptFilter, TracebackFilter],
    ) -> None:
        self.is_open = True
        self.is_shown = style.shows(rank, fd)
        self.tail: deque[bytes] = deque(maxlen=_TAIL_LINES)
        self._hidden: deque[bytes] = deque(maxlen=_TAIL_LINES)  # the last lines that were not shown
        self._rank = rank
        self._fd = fd
        self._style = style
        self._terminal = terminal
        self._prefix = _prefix(rank, fd, terminal.is_tty(fd)) if style.prefix else b""
        self._lines = LineSplitter()
        self._overwritten = b""
        self.prompt_due: float | None = None  # when to call show_prompt
        self._prompt_stamp = b""  # the line of a prompt keeps its timestamp
        self._interrupts, self._tracebacks = filters
        self._file: BinaryIO | None = None

    def record_to(self, path: Path, *, append: bool) -> None:
        """Also writes every byte, unchanged, to ``path``; raises OSError."""
        self._file = path.open("ab" if append else "wb", buffering=0)

    def feed(self, data: bytes) -> None:
        """Shows the lines that ``data`` completes and, for rank 0, the unfinished line."""
        self._record(data)
        for line in self._lines.feed(data):
            self._show(line)
        if self._rank == 0 and self.is_shown:
            # A line that ends in a bare "\r" stays visible until the next text overwrites it.
            live = self._lines.pending.removesuffix(b"\r") or self._overwritten
            self._terminal.live(self._fd, self._decorate(live) if live else b"")
            is_hidden = live and not self._terminal.is_tty(self._fd)
            self.prompt_due = time.monotonic() + _PROMPT_DELAY_S if is_hidden else None

    def show_prompt(self) -> None:
        """Writes the unfinished line to a file or pipe, which has no live line."""
        self.prompt_due = None
        self._prompt_stamp = self._prompt_stamp or self._stamp()
        self._terminal.line(self._fd, self._decorate(self._lines.pending.removesuffix(b"\r")), b"")

    def take_hidden(self) -> list[bytes]:
        """Returns the last hidden lines, including an unfinished one, and forgets them."""
        for line in [] if self.is_shown else self._lines.flush():
            self._show(line)
        lines = [text.decode(errors="replace").encode() for text in self._hidden]
        self._hidden.clear()
        return lines

    def close(self) -> None:
        """Shows the unfinished line and closes the file."""
        lines = self._lines.flush()
        if not lines and self._overwritten:
            lines = [Line(b"")]
        for line in lines:
            self._show(line)
        for text in self._tracebacks.flush() + self._interrupts.flush():
            self._terminal.line(self._fd, self._decorate(text))
        self.is_open = False
        self.prompt_due = None
        if self._file:
            self._file.close()

    def _show(self, line: Line) -> None:
        on_tty = self._terminal.is_tty(self._fd)
        if on_tty and line.overwritten:
            self._overwritten = line.text or self._overwritten
            return
        # On a terminal, "10 %\r\n" leaves "10 %" on the screen.
        text = line.text or self._overwritten
        self._overwritten = b""
        if not line.overwritten:
            self.tail.append(text)
            if not self.is_shown:
                self._hidden.append(text)
        if not self.is_shown:
            return
        if self._rank == 0:
            self._terminal.live(self._fd, b"")
        if line.overwritten:
            self._terminal.line(self._fd, self._decorate(text) if text else b"", b"\r")
        else:
            for shown in self._filter(text) if self._fd == STDERR else [text]:
                self._terminal.line(self._fd, self._decorate(shown))
        self._prompt_stamp = b""

    def _filter(self, text: bytes) -> list[bytes]:
        kept = self._interrupts.feed(text)
        return [shown for line in kept for shown in self._tracebacks.feed(line)]

    def _decorate(self, text: bytes) -> bytes:
        readable = text.decode(errors="replace").encode()
        return (self._prompt_stamp or self._stamp()) + self._prefix + readable

    def _stamp(self) -> bytes:
        stamp = f"{datetime.now():%Y-%m-%d %H:%M:%S.%f}"[:-3] + " " if self._style.timestamp else ""
        return stamp.encode()

    def _record(self, data: bytes) -> None:
        if self._file is None:
            return
        try:
            while data:
                data = data[self._file.write(data) or 0 :]
        except OSError as error:
            name = f"{self._file.name}: {error.strerror}"
            self._terminal.note(f"cannot write {name}; the job continues without this file")
            self._file.close()
            self._file = None


class RankOutputs:
    """The streams of all ranks. Local ranks write to pipes; remote output arrives by ``feed``.

    Stops reading the pipes while the terminal lags. Callers of ``feed`` must check ``is_reading``.
    """

    def __init__(
        self, size: int, style: OutputStyle, selector: selectors.BaseSelector, terminal: Terminal
    ) -> None:
        self._size = size
        self._style = style
        self._terminal = terminal
        self._streams: dict[tuple[int, int], RankStream] = {}
        self.tracebacks = Tracebacks()
        self.interrupts = Interrupts()
        self._pipes = OutputPipes(selector, self.feed, self.close)

    def add(self, rank: int, pipes: tuple[int, int] | None = None) -> None:
        """Creates the streams of a rank or of its replacement. Raises OSError for their files.

        Takes ownership of ``pipes``, the read ends of stdout and stderr.
        """
        append = self._style.append or (rank, STDOUT) in self._streams
        self._pipes.finish_rank(rank)
        for fd in _NAMES:
            self.close(rank, fd)
            filters = InterruptFilter(rank, self.interrupts), TracebackFilter(rank, self.tracebacks)
            self._streams[rank, fd] = RankStream(rank, fd, self._style, self._terminal, filters)
        if pipes:
            self._pipes.add(rank, *pipes)
        if self._style.directory:
            folder = rank_directory(self._style.directory, rank, self._size)
            folder.mkdir(parents=True, exist_ok=True)
            for fd, name in _NAMES.items():
                self._streams[rank, fd].record_to(folder / name, append=append)

    def on_new_generation(self, slots: Sequence[int]) -> None:
        """Applies ``--stdout-ranks`` to the members, whose streams ``slots`` lists in rank order.

        A stream keeps the number with which its process has started, even if its rank changes.
        """
        for rank, slot in enumerate(slots):
            if stream := self._streams.get((slot, STDOUT)):
                stream.is_shown = self._style.shows(rank, STDOUT)

    def feed(self, rank: int, fd: int, data: bytes) -> None:
        """Handles data that the rank wrote to STDOUT or STDERR."""
        stream = self._streams.get((rank, fd))
        if stream and stream.is_open:
            stream.feed(data)

    def close(self, rank: int, fd: int) -> None:
        """Handles the end of the rank's STDOUT or STDERR."""
        stream = self._streams.get((rank, fd))
        if stream and stream.is_open:
            stream.close()

    @property
    def is_reading(self) -> bool:
        """Whether the terminal keeps up with the output."""
        return self._pipes.is_reading

    def throttle(self) -> None:
        """Applies backpressure to the ranks. Called once per iteration of the event loop."""
        self._pipes.set_reading(self._terminal.backlog_bytes < BACKLOG_LIMIT_BYTES)

    def seconds_left(self) -> float | None:
        """Returns the time until ``tick`` has work to do, or None."""
        return min((max(0.0, due - time.monotonic()) for _, due in self._prompts()), default=None)

    def tick(self) -> None:
        """Shows the unfinished lines of rank 0 that have not grown for a while."""
        for stream, due in self._prompts():
            if due <= time.monotonic():
                stream.show_prompt()

    def _prompts(self) -> list[tuple[RankStream, float]]:
        streams = [self._streams.get((0, fd)) for fd in _NAMES if self.is_reading]
        return [(each, each.prompt_due) for each in streams if each and each.prompt_due]

    def drain(self, rank: int) -> None:
        """Shows the remaining output of an exited rank."""
        self._pipes.drain(rank)

    def show_hidden(self, rank: int) -> None:
        """Writes the last lines of a failed rank that ``--stdout-ranks`` has hidden to stderr."""
        stream = self._streams.get((rank, STDOUT))
        if stream is None or self._style.quiet:
            return
        self.drain(rank)
        if lines := stream.take_hidden():
            self._terminal.note(f"the last lines of rank {rank} that --stdout-ranks has hidden:")
        prefix = _prefix(rank, STDOUT, self._terminal.is_tty(STDERR)) if self._style.prefix else b""
        for line in lines:
            self._terminal.line(STDERR, prefix + line)

    def finish(self) -> None:
        """Shows all remaining output. Call it once no process holds the pipes' write ends."""
        self._pipes.finish()
        for rank, fd in self._streams:
            self.close(rank, fd)
        self._terminal.close_live()

    def tail(self, rank: int, fd: int = STDERR) -> list[bytes]:
        """Returns the last lines of one of the rank's streams."""
        stream = self._streams.get((rank, fd))
        return list(stream.tail) if stream else []


def rank_directory(directory: Path, rank: int, size: int) -> Path:
    """Returns ``directory/rank.<r>``, zero-padded so that a listing sorts by rank."""
    return directory / f"rank.{rank:0{len(str(size - 1))}d}"


def _prefix(rank: int, fd: int, is_tty: bool) -> bytes:
    if is_tty and "NO_COLOR" not in os.environ:
        color = 31 if fd == STDERR else _COLORS[rank % len(_COLORS)]
        return f"\x1b[{color}m[{rank}]\x1b[0m ".encode()
    return f"[{rank}]{'!' if fd == STDERR else ''} ".encode()
