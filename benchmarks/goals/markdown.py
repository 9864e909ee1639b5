"""Markdown tables of saved rows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from benchmarks.goals.results import Row, format_value

TIE = "tie"


def table(header: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    """Returns a table without the columns that have only dashes, or "" if it has no lines."""
    if not (lines := list(lines)):
        return ""
    columns = [each for each in zip(header, *lines, strict=True) if set(each[1:]) != {"–"}]
    first, *rest = (f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))
    return "\n".join([first, "|---" * len(columns) + "|", *rest])


def cells_of(row: Row, names: Sequence[str]) -> list[str]:
    """Returns the figure of each library, or a dash if it was not measured."""
    return [format_value(row.values[x], row.unit) if x in row.values else "–" for x in names]


def difference_cell(row: Row, name: str, other: str) -> str:
    """Returns how much longer ``name`` takes than ``other``, in bold if it loses, or a dash."""
    if not (difference := row.difference(name, other)):
        return "–"
    text = difference.in_percent_of(row.values[other])
    return difference.verdict(text, text, f"**{text}**")


def speed_text(row: Row, name: str, other: str) -> str:
    """Returns how many times as fast as ``other`` the library ``name`` is, or ``TIE``."""
    if (difference := row.difference(name, other)) and difference.is_tie:
        return TIE
    speed = row.speed(name, other)
    digits = 0 if speed >= 10 else 1 if round(speed, 2) >= 1.2 else 2
    return f"{speed:.{digits}f}×"


def speed_cell(row: Row, name: str, other: str) -> str:
    """Returns the speed of ``name`` against ``other``, in bold if it loses, or a dash."""
    if other not in row.values:
        return "–"
    text = speed_text(row, name, other)
    return f"**{text}**" if text != TIE and round(row.speed(name, other), 2) < 1 else text
