"""Deduplication of the Python tracebacks that several ranks print to stderr."""

from __future__ import annotations

from collections.abc import Iterator

HEADER = b"Traceback (most recent call last):"
CHAIN_SEPARATORS = (
    b"",
    b"During handling of the above exception, another exception occurred:",
    b"The above exception was the direct cause of the following exception:",
)
MAX_LINES = 5000  # Python itself shortens the traceback of a RecursionError
_MAX_TRACEBACKS = 200  # bounds memory, because a job may log errors for weeks


class Tracebacks:
    """Records which ranks have printed each traceback. A rank's own repeats are all shown."""

    def __init__(self) -> None:
        self._ranks: dict[tuple[bytes, ...], list[int]] = {}
        self._continuations: dict[tuple[bytes, ...], list[bytes]] = {}

    def is_new(self, rank: int, lines: tuple[bytes, ...]) -> bool:
        """Records a traceback. Returns False if other ranks, but not ``rank``, have printed it."""
        if lines not in self._ranks and len(self._ranks) == _MAX_TRACEBACKS:
            return True
        ranks = self._ranks.setdefault(lines, [])
        if rank in ranks:
            return True
        ranks.append(rank)
        return len(ranks) == 1

    def continuation(self, lines: tuple[bytes, ...]) -> list[bytes]:
        """Returns the continuation lines of the exception message, as first printed by any rank."""
        return self._continuations.setdefault(lines, []) if lines in self._ranks else []

    def repeated(self) -> Iterator[tuple[list[int], str]]:
        """Yields the ranks and the exception line of each traceback that several ranks printed."""
        for lines, ranks in self._ranks.items():
            if len(ranks) > 1:
                yield sorted(ranks), lines[-1].decode(errors="replace")


class TracebackFilter:
    """Buffers one rank's traceback until it is complete, and drops it if it is a duplicate."""

    def __init__(self, rank: int, known: Tracebacks) -> None:
        self._rank = rank
        self._known = known
        self._buffer: list[bytes] = []
        self._has_dropped = False
        self._separators: list[bytes] = []  # buffered in case a chained traceback follows
        # The continuation lines of a multi-line exception message, or None outside of one.
        self._continuation: list[bytes] | None = None
        self._position = 0
        self._indent = b""  # the indentation of the continuation lines

    def feed(self, line: bytes) -> list[bytes]:
        """Returns the lines to show now."""
        if self._buffer:
            self._buffer.append(line)
            if line.startswith(b" ") and len(self._buffer) < MAX_LINES:
                return []
            lines = self.flush()
            self._has_dropped = not self._known.is_new(self._rank, tuple(lines))
            # Unless the exception line ends in a colon, indented lines after it may be unrelated.
            self._continuation = (
                self._known.continuation(tuple(lines)) if lines[-1].endswith(b":") else None
            )
            self._position = 0
            self._indent = b""
            return [] if self._has_dropped else lines
        if self._continuation is not None:
            self._indent = self._indent or line[: len(line) - len(line.lstrip())]
            if self._indent and line.startswith(self._indent):
                return self._filter_continuation(self._continuation, line)
            self._continuation = None
        if self._has_dropped and line in CHAIN_SEPARATORS:
            self._separators.append(line)
            return []
        separators, self._separators = self._separators, []
        self._has_dropped = False
        if line != HEADER:
            return [*separators, line]
        self._buffer = [line]
        return [] if any(separators) else separators

    def _filter_continuation(self, continuation: list[bytes], line: bytes) -> list[bytes]:
        """Drops a continuation line that the first rank with this traceback also printed."""
        if not self._has_dropped:
            continuation.append(line)
            return [line]
        self._position += 1
        return [] if continuation[self._position - 1 : self._position] == [line] else [line]

    def flush(self) -> list[bytes]:
        """Returns and clears the buffered lines."""
        lines = self._separators + self._buffer
        self._buffer = []
        self._separators = []
        return lines
