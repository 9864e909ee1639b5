"""Names and lists of ranks in messages."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby


def escape(text: str) -> str:
    """Replaces control characters and other invisible characters with escape sequences."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def ranks_text(ranks: Iterable[int], *, separator: str = ", ", max_ranges: int | None = 6) -> str:
    """Returns "rank 3" or "ranks 0, 2-5". Ranks beyond ``max_ranges`` ranges are only counted."""
    listed = list(ranks)
    noun = "ranks" if len(listed) > 1 else "rank"
    return f"{noun} {ranges_text(listed, separator, max_ranges)}"


def ranges_text(numbers: Iterable[int], separator: str = ",", max_ranges: int | None = None) -> str:
    """Returns a list such as "0-3,8", which is also taskset's format for CPUs."""
    runs = groupby(enumerate(sorted(numbers)), lambda pair: pair[1] - pair[0])
    ranges = [[number for _, number in run] for _, run in runs]
    shown = ranges[:max_ranges]
    text = separator.join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in shown)
    omitted = sum(map(len, ranges[len(shown) :]))
    return f"{text} and {omitted} more" if omitted else text
