"""Replaces the ranks' tracebacks after Ctrl-C with the places where the ranks were interrupted."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from hora._internal.stack_trace import is_library
from hora.launch.output.tracebacks import CHAIN_SEPARATORS, HEADER, MAX_LINES

_TORCH_PREFIX = re.compile(rb"\A\[rank\d+\]:(?: |\Z)")  # added by torch.distributed's excepthook
_FRAME = re.compile(r'  File "(.*)", line (\d+), in (.*)')
# The errors of a rank whose peer was interrupted first.
_CONSEQUENCE = re.compile(rb"\b(?:KeyboardInterrupt|PeerFailedError|ShutDownError)\b")
# An error that has passed through C++ code, as in DDP's backward pass, ends with a second stack.
_PYBIND_STACK = re.compile(rb"At:|  \S.*\(\d+\): \S+")
_MAX_PLACES = 3


class Interrupts:
    """Records where Ctrl-C has interrupted each rank."""

    def __init__(self) -> None:
        self.is_active = False  # set when the launcher forwards SIGINT
        self._places: dict[int, str] = {}
        self._in_user_code: set[int] = set()  # the ranks whose place is final

    def record(self, rank: int, traceback: Sequence[bytes]) -> None:
        """Records the innermost frame of the user's code. Keeps the first one of each rank."""
        lines = (line.decode(errors="replace") for line in traceback)
        frames = [frame for line in lines if (frame := _FRAME.fullmatch(line))]
        user_frames = [frame for frame in frames if not is_library(frame[1])]
        if frames and rank not in self._in_user_code:
            file, line, function = (user_frames or frames)[-1].groups()
            self._places[rank] = f"in {function} at {file}:{line}"
        if user_frames:
            self._in_user_code.add(rank)

    def places(self) -> Iterator[tuple[list[int], str]]:
        """Yields the ranks and the description of the most common places, and then of the rest."""
        ranks_at: dict[str, list[int]] = {}
        for rank, place in sorted(self._places.items()):
            ranks_at.setdefault(place, []).append(rank)
        places = sorted(ranks_at, key=lambda place: -len(ranks_at[place]))
        shown = len(places) if len(places) <= _MAX_PLACES + 1 else _MAX_PLACES
        for place in places[:shown]:
            yield ranks_at[place], place
        if others := places[shown:]:
            ranks = sorted(rank for place in others for rank in ranks_at[place])
            yield ranks, f"in {len(others)} other places; --verbose shows the tracebacks"


class InterruptFilter:
    """Drops the tracebacks that Ctrl-C causes in one rank's stderr. Other errors are shown."""

    def __init__(self, rank: int, interrupts: Interrupts) -> None:
        self._rank = rank
        self._interrupts = interrupts
        self._traceback: list[bytes] = []
        self._has_dropped = False  # the previous line belonged to a dropped traceback

    def feed(self, line: bytes) -> list[bytes]:
        """Returns the lines to show now."""
        if not self._interrupts.is_active:
            return [line]
        text = _TORCH_PREFIX.sub(b"", line)
        if not self._traceback:
            self._has_dropped &= text in CHAIN_SEPARATORS or bool(_PYBIND_STACK.fullmatch(text))
            if text != HEADER:
                return [] if self._has_dropped else [line]
        self._traceback.append(line)
        is_complete = len(self._traceback) > 1 and not text.startswith(b" ")
        if not is_complete and len(self._traceback) < MAX_LINES:
            return []
        lines = self.flush()
        if not _CONSEQUENCE.search(text):
            return lines
        self._interrupts.record(self._rank, [_TORCH_PREFIX.sub(b"", each) for each in lines])
        self._has_dropped = True
        return []

    def flush(self) -> list[bytes]:
        """Returns and clears the lines of an incomplete traceback."""
        lines, self._traceback = self._traceback, []
        return lines
