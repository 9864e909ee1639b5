"""Markdown tables of saved rows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from benchmarks.goals.results import Row, format_value


def table(header: Sequence[str], lines: Iterable[Sequence[str]], rows: Iterable[Row]) -> str:
    """Returns a table that names its releases and processors, or "" if it has no lines.

    Args:
        header: The headings. A column that has only dashes is left out.
        lines: The cells.
        rows: The source of each line. If their origins differ, the table gets a column for them.
    """
    if not (lines := list(lines)):
        return ""
    columns = [each for each in zip(header, *lines, strict=True) if set(each[1:]) != {"–"}]
    origins = [row.origin for row in rows]
    caption = ["", f"Measured with hora {origins[0]}."]
    if len(set(origins)) > 1:
        columns.append(("Measured with", *origins))
        caption = []
    first, *rest = (f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))
    return "\n".join([first, "|---" * len(columns) + "|", *rest, *caption])


def cells_of(row: Row, names: Sequence[str]) -> list[str]:
    """Returns the figure of each library, or a dash if it was not measured."""
    return [format_value(row.values[x], row.unit) if x in row.values else "–" for x in names]


def difference_cell(row: Row, name: str, other: str) -> str:
    """Returns how much longer ``name`` takes than ``other``, in bold if it loses, or a dash."""
    if not (difference := row.difference(name, other)):
        return "–"
    text = difference.in_percent_of(row.values[other])
    return difference.verdict(text, text, f"**{text}**")
