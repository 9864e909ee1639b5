"""Lists of hosts as spreadsheets save them: quotes, empty columns, and a heading over columns."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence

from hora.errors import UsageError

__all__ = ["normalize_lines", "without_comment"]

_SEPARATORS = ",;\t"
_BETWEEN_COLUMNS = re.compile(rf"\s*[{_SEPARATORS}]\s*")
_BEFORE_SETTING = re.compile(r"\s*[,;]\s*(?=[A-Za-z_-]+\s*=)")
_HOST_AND_NUMBER = re.compile(r"[^\s,;:]+:\d+")
_COMMENT = re.compile(r'("[^"]*")|#.*')

# What a column with hosts is called, the surest first.
_HOSTS = (
    *("host", "hosts", "hostname", "host name", "fqdn", "node", "machine", "server", "computer"),
    *("ip", "ip address", "name", "address"),
)
_NO_HOST = re.compile(r"[\d,]*\.?\d*")  # the number of something
_TOTAL = re.compile(r"(?i:(grand |sub-?)?totals?|sum|summe|gesamt):?")

Line = tuple[str, str]  # where it stands, and its text
Row = tuple[str, list[str]]


def without_comment(line: str) -> str:
    """The line up to a # that is in no quotes."""
    return _COMMENT.sub(r"\1", line)


def normalize_lines(lines: Sequence[Line]) -> list[Line]:
    """The same hosts, one a line, as ``HOST slots=N`` or ``HOST:N``; other lines as they are.

    Raises UsageError where a table does not say clearly which hosts there are.
    """
    for separator in _SEPARATORS:
        if table := _table(lines, separator):
            return list(_hosts_of(*table))
    cells = [(where, text.replace('"', "").rstrip(" \t,;").lstrip()) for where, text in lines]
    return [line for each in cells if each[1] for line in _split(*each)]


def _table(lines: Sequence[Line], separator: str) -> tuple[Row, list[Row]] | None:
    """A heading with a column of slots, and what is below it; no empty rows."""
    texts = (f"{text}\n" for _, text in lines)
    reader = csv.reader(texts, delimiter=separator, skipinitialspace=True, strict=True)
    found = (
        (lines[reader.line_num - 1][0], [cell.strip() for cell in cells])
        for cells in reader
        if any(map(str.strip, cells))
    )
    try:
        top = next(found, ("", []))
    except csv.Error:
        return None
    if "slots" not in map(str.lower, top[1]):
        return None
    try:
        rows = list(found)
    except csv.Error as error:
        where = lines[reader.line_num - 1][0]
        raise UsageError(f"{where}: {error}; a quote may be missing, here or above") from None
    return (top, rows) if any(len(cells) > 1 for _, cells in rows) else None


def _hosts_of(top: Row, rows: Sequence[Row]) -> Iterator[Line]:
    heading = [title.lower() for title in top[1]]
    slots = heading.index("slots")
    table = [(where, _padded(where, cells, len(heading))) for where, cells in rows]
    sums = [(where, cells) for where, cells in table if _is_sum(cells, slots)]
    host = _column_of_hosts(top[0], heading, [row[1] for row in table if row not in sums])
    total = 0
    for where, cells in table:
        if (where, cells) not in sums:
            yield where, f"{cells[host]} slots={cells[slots]}"
            total += int(cells[slots]) if cells[slots].isdecimal() else 0
        elif cells[slots] not in ("", str(total)):
            raise UsageError(
                f"{where}: {' '.join(filter(None, cells))!r} looks like a sum, but the hosts above "
                f"have {total} slots: put # before it if it is no host"
            )


def _padded(where: str, cells: list[str], width: int) -> list[str]:
    if any(cells[width:]):
        raise UsageError(
            f"{where}: {len(cells)} cells, but the heading has {width}: a cell with commas needs "
            "quotes around it"
        )
    return cells + [""] * (width - len(cells))


def _is_sum(cells: Sequence[str], slots: int) -> bool:
    return not any((*cells[:slots], *cells[slots + 1 :])) or any(map(_TOTAL.fullmatch, cells))


def _column_of_hosts(where: str, heading: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """The one that has a usual title, else the only one that has more than numbers."""
    titles = {}
    for column, title in enumerate(heading):
        cells = [row[column] for row in rows if row[column]]
        if title != "slots" and not all(map(_NO_HOST.fullmatch, cells)):
            has_dots = title == "address" and all("." in cell for cell in cells)
            titles[column] = "ip" if has_dots else title
    usual = [column for name in _HOSTS for column, title in titles.items() if title == name]
    if heading.count("slots") > 1 or (not usual and len(titles) != 1):
        raise UsageError(
            f"{where}: which columns have the hosts and their slots? Call one Host, and one Slots"
        )
    return (usual or list(titles))[0]


def _split(where: str, text: str) -> Iterator[Line]:
    hosts = _BETWEEN_COLUMNS.split(text)
    if len(hosts) > 1 and all(map(_HOST_AND_NUMBER.fullmatch, hosts)):
        yield from ((where, host) for host in hosts)
    else:
        yield where, _BEFORE_SETTING.sub(" ", text)
