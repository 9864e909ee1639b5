"""Parsing of host lists in the formats of Horovod, Open MPI, MPICH and spreadsheet exports."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from hora._internal.text_decoding import UNKNOWN
from hora.config.parsers import host_address
from hora.errors import UsageError, reraising

# Excludes every character that is special to a shell, to ssh or in a path.
_NAME = re.compile(
    r"(?:[A-Za-z0-9_][A-Za-z0-9_.-]*@)?"
    r"(?:[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}|\[[0-9A-Fa-f:.]+(?:%[A-Za-z0-9_.-]+)?\])"
)
_SETTINGS = ("rack", "advertise")  # besides the slots
# Settings of Open MPI and MPICH that do not change the number of slots.
_IGNORED_SETTINGS = {"max_slots", "binding"}
_NAME_AND_NUMBER = re.compile(r"([^\s,;:]+)[\s,;]+(\d+)")
_TITLE = re.compile(
    r"(?:(?i:hosts|host ?names?|nodes|machines|servers)|Host|Node|Machine|Server|Name)"
    r"(?:[\s,;]+[A-Za-z]+)*:?"
)
# Common invalid forms of a host name, each with its fix.
_INVALID_FORMS = (
    (
        re.compile(r"\w[\[{]"),
        "write each host by its own name (scontrol show hostnames lists Slurm's)",
    ),
    (re.compile("://"), "a host is a name or an address, without a protocol"),
    (
        re.compile(r"[,;]|:\S*\s+\w"),
        "write each host on a line of its own, or hosts with their slots as n1:2,n2:2",
    ),
    (re.compile(r"^[^\[]*:[^\[]*:"), "an IPv6 address needs brackets, as in [2001:db8::1]:4"),
)
_MAX_SLOTS = 1 << 20
_MAX_RACK_BYTES = 128  # as for HORA_RACK
_INVALID_IN_RACK = re.compile(rf"[\x00-\x1f\x7f{UNKNOWN}]")

_SEPARATORS = ",;\t"
_BETWEEN_COLUMNS = re.compile(rf"\s*[{_SEPARATORS}]\s*")
_BEFORE_SETTING = re.compile(r"\s*[,;]\s*(?=[A-Za-z_-]+\s*=)")
_HOST_AND_NUMBER = re.compile(r"[^\s,;:]+:\d+")
_COMMENT = re.compile(r'("[^"]*")|#.*')

# Titles of the host column, in order of preference.
_HOST_TITLES = (
    *("host", "hosts", "hostname", "host name", "fqdn", "node", "machine", "server", "computer"),
    *("ip", "ip address", "name", "address"),
)
_NUMBER = re.compile(r"[\d,]*(?:\.\d*)?")  # a numeric cell
_TOTAL = re.compile(r"(?i:(grand |sub-?)?totals?|sum|summe|gesamt):?")

Line = tuple[str, str]  # the location, for errors, and the text
Row = tuple[str, list[str]]


class Entry(NamedTuple):
    """The text for one host, and the other cells of its row by their titles."""

    location: str
    text: str
    cells: Mapping[str, str] = {}
    comment: str = ""  # only if it may be meant as data


def split_entries(text: str, source: str) -> list[Entry]:
    """Returns one entry per host of a list. Raises UsageError for a heading or an unclear table."""
    lines = {f"{source}:{at}": line for at, line in enumerate(text.split("\n"), 1)}
    entries = _normalize_lines([(at, _without_comment(line)) for at, line in lines.items()])
    if len(entries) > 1 and _TITLE.fullmatch(entries[0].text):
        raise UsageError(
            f"{entries[0].location}: {entries[0].text!r} looks like a title: put # before it, or, "
            "for a host, :1 after it"
        )
    return [each._replace(comment=_doubtful_comment(lines[each.location])) for each in entries]


def parse_host(
    entry: Entry, slots: int = 1, min_slots: int = 1
) -> tuple[str, int, str, str, tuple[str, ...]]:
    """Returns the name, slots, advertised address and rack of a host, and what it has ignored.

    The text is ``HOST[:N] [slots=N] [advertise=A] [rack=R]``. ``slots`` is the default. Raises
    UsageError with the entry's location as the prefix of its message.
    """
    location, text, cells, comment = entry
    tokens = re.sub(r" ?([=:]) ?", r"\1", " ".join(text.split())).split()
    pairs = [(title.lower(), cell) for title, cell in cells.items() if title.lower() in _SETTINGS]
    while len(tokens) > 1 and "=" in tokens[-1]:
        key, _, value = tokens.pop().partition("=")
        pairs.append((key.lower().replace("-", "_"), value))
    settings = dict(pairs)
    if repeated := [key for key, value in pairs if settings[key] != value]:
        raise UsageError(f"{location}: {text!r} has two values for {repeated[0]}; keep one of them")
    name = " ".join(tokens)
    number = settings.pop("slots", None)
    with reraising(ValueError, UsageError, f"{location}: advertise="):
        advertise = host_address(settings.pop("advertise")) if "advertise" in settings else ""
    rack = settings.pop("rack", "")
    if _INVALID_IN_RACK.search(rack) or len(rack.encode(errors="replace")) > _MAX_RACK_BYTES:
        raise UsageError(
            f"{location}: the rack {rack!r} is not a name of up to {_MAX_RACK_BYTES} bytes of "
            "UTF-8 without control characters"
        )
    if hint := _syntax_hint(name, settings):
        raise UsageError(f"{location}: {text!r}: {hint}")
    if ":" in name and not name.endswith("]"):
        name, _, after = name.rpartition(":")
        number = after if number is None else ""  # giving the number twice is invalid
    number = str(slots) if number is None else number
    is_number = number.isascii() and number.isdigit() and len(number) < 9
    if not name or not is_number or not min_slots <= int(number) <= _MAX_SLOTS:
        hint = f"; a host has {min_slots} to {_MAX_SLOTS} slots" if name and is_number else ""
        raise UsageError(
            f"{location}: {text!r} is not a host with its number of slots, as in host:4{hint}"
        )
    if not _NAME.fullmatch(name):
        hint = "; a comment must begin with #" if " " in name else ""
        raise UsageError(f"{location}: {name!r} is not the name or address of a host{hint}")
    ignored = [f"{key}=" for key in settings]
    ignored += [f"the column {title!r}" for title in cells if title.lower() not in _SETTINGS]
    if comment:
        ignored.append(f"the comment {comment!r} in {location}")
    return name, int(number), advertise, rack, tuple(ignored)


def _syntax_hint(name: str, settings: dict[str, str]) -> str:
    """Returns the fix for an ambiguous or unsupported form, or "" if the form is neither."""
    if match := _NAME_AND_NUMBER.fullmatch(name):
        host, number = match.groups()
        return f"if {number} is its number of slots, write {host} slots={number}"
    for form, fix in _INVALID_FORMS:
        if form.search(name):
            return fix
    if unknown := sorted(settings.keys() - _IGNORED_SETTINGS):
        return f"{unknown[0]}= is unknown. The settings are slots=, rack= and advertise="
    return ""


# --- spreadsheet exports: quotes, empty columns and a heading row ---------------------------------


def _without_comment(line: str) -> str:
    """Returns the line up to the first # outside quotes."""
    return _COMMENT.sub(r"\1", line)


def _doubtful_comment(line: str) -> str:
    """Returns the comment of a line if it may be part of a value, as in "Rack #3" or "row#b"."""
    text = _without_comment(line)
    comment = line[len(text) :]
    is_attached = text[-1:].strip() and comment[1:2].strip()
    return comment if is_attached or comment[1:2].isdigit() else ""


def _normalize_lines(lines: Sequence[Line]) -> list[Entry]:
    """Rewrites spreadsheet rows as ``HOST slots=N`` or ``HOST:N``, one host per line.

    Other lines are unchanged. Raises UsageError if a table is ambiguous.
    """
    for separator in _SEPARATORS:
        if table := _parse_table(lines, separator):
            return list(_table_lines(*table))
    cells = [(location, text.replace('"', "").rstrip(" \t,;").lstrip()) for location, text in lines]
    return [Entry(*line) for cell in cells if cell[1] for line in _split_hosts(*cell)]


def _parse_table(lines: Sequence[Line], separator: str) -> tuple[Row, list[Row]] | None:
    """Returns the heading and the non-empty rows, or None without a "slots" column."""
    texts = (f"{text}\n" for _, text in lines)
    reader = csv.reader(texts, delimiter=separator, skipinitialspace=True, strict=True)
    nonempty = (
        (lines[reader.line_num - 1][0], [cell.strip() for cell in cells])
        for cells in reader
        if any(map(str.strip, cells))
    )
    try:
        header = next(nonempty, ("", []))
    except csv.Error:
        return None
    if "slots" not in map(str.lower, header[1]):
        return None
    try:
        rows = list(nonempty)
    except csv.Error as error:
        location = lines[reader.line_num - 1][0]
        raise UsageError(f"{location}: {error}; a quote may be missing, here or above") from None
    return (header, rows) if any(len(cells) > 1 for _, cells in rows) else None


def _table_lines(header: Row, rows: Sequence[Row]) -> Iterator[Entry]:
    heading = [title.lower() for title in header[1]]
    slots = heading.index("slots")
    table = [(location, _padded(location, cells, len(heading))) for location, cells in rows]
    host = _host_column(header[0], heading, [row for _, row in table if not _is_sum(row, slots)])
    others = [column for column in range(len(heading)) if column not in (host, slots)]
    if repeated := [title for title in _SETTINGS if heading.count(title) > 1]:
        raise UsageError(f"{header[0]}: two columns have the title {repeated[0]!r}; keep one")
    total = 0
    for location, cells in table:
        if not _is_sum(cells, slots):
            filled = {header[1][column]: cells[column] for column in others if cells[column]}
            yield Entry(location, f"{cells[host]} slots={cells[slots]}", filled)
            total += int(cells[slots]) if cells[slots].isdecimal() else 0
        elif cells[slots] not in ("", str(total)):
            raise UsageError(
                f"{location}: {' '.join(filter(None, cells))!r} looks like a sum, but the hosts "
                f"above have {total} slots: put # before it if it is not a host"
            )


def _padded(location: str, cells: list[str], width: int) -> list[str]:
    if any(cells[width:]):
        raise UsageError(
            f"{location}: {len(cells)} cells, but the heading has {width}: a cell with commas "
            "needs quotes around it"
        )
    return cells + [""] * (width - len(cells))


def _is_sum(cells: Sequence[str], slots: int) -> bool:
    return not any((*cells[:slots], *cells[slots + 1 :])) or any(map(_TOTAL.fullmatch, cells))


def _host_column(location: str, heading: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """Returns the index of the host column: found by title, or else the only non-numeric one."""
    titles = {}
    for column, title in enumerate(heading):
        cells = [row[column] for row in rows if row[column]]
        if title not in ("slots", *_SETTINGS) and not all(map(_NUMBER.fullmatch, cells)):
            has_dots = title == "address" and all("." in cell for cell in cells)
            titles[column] = "ip" if has_dots else title
    usual = [column for name in _HOST_TITLES for column, title in titles.items() if title == name]
    if heading.count("slots") > 1 or (not usual and len(titles) != 1):
        raise UsageError(
            f"{location}: cannot identify the columns of hosts and slots. "
            "Name one Host, and one Slots"
        )
    return (usual or list(titles))[0]


def _split_hosts(location: str, text: str) -> Iterator[Line]:
    hosts = _BETWEEN_COLUMNS.split(text)
    if len(hosts) > 1 and all(map(_HOST_AND_NUMBER.fullmatch, hosts)):
        yield from ((location, host) for host in hosts)
    else:
        yield location, _BEFORE_SETTING.sub(" ", text)
