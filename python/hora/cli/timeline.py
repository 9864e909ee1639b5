"""``hora timeline merge``: merges the timelines of several ranks into one file for Perfetto."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from hora._internal.text_decoding import read_text
from hora.cli.arguments import ArgumentParser
from hora.errors import reraising

Event = dict[str, Any]

_MERGED_HEADER = "[ \n"  # Marks a merged file. A rank's own timeline has no space here.


class NotATimelineError(ValueError):
    """The file contains no Chrome trace events."""


def read_events(path: Path) -> Iterator[Event]:
    """Yields the events of a Chrome trace, which may be truncated if its rank was killed.

    hora writes one event per line, so only the last can be incomplete. Complete traces of other
    programs are accepted too. Raises ``NotATimelineError`` and ``OSError``.
    """
    found = False
    with path.open(encoding="utf-8", errors="replace") as file:
        for event in filter(None, map(_parse_event, file)):
            found = True
            yield event
    if not found:
        yield from _read_whole_trace(path)


def merge(target: Path, sources: Sequence[Path]) -> list[str]:
    """Writes the events of ``sources`` to ``target`` and returns warnings about them.

    Each rank becomes a process of the trace, with times from its own wall clock. Raises
    ``FileExistsError``, ``NotATimelineError`` or ``OSError``, and then leaves ``target`` unchanged.
    """
    if not _may_be_replaced(target):
        raise FileExistsError(
            f"{target} exists and is not a merged timeline. The first argument is the output file: "
            "hora timeline merge OUT FILE..."
        )
    warnings: list[str] = []
    seen: dict[Any, Path] = {}
    partial = target.with_name(f"{target.name}.partial-{os.getpid()}")
    try:
        with partial.open("w", encoding="utf-8") as out:
            separator = _MERGED_HEADER
            for source in sources:
                for event in read_events(source):
                    first = seen.setdefault(event.get("pid"), source)
                    if first != source:
                        warnings.append(f"rank {event.get('pid')} is in {first} and in {source}")
                        seen[event.get("pid")] = source
                    out.write(separator + json.dumps(event, separators=(",", ":")))
                    separator = ",\n"
                if not _is_complete(source):
                    warnings.append(f"{source} is truncated: its rank stopped while writing it")
            out.write("\n]\n")
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)
    return warnings


def _may_be_replaced(target: Path) -> bool:
    """Returns whether ``target`` is missing, empty or the result of an earlier merge."""
    try:
        if not target.stat().st_size:
            return True
    except FileNotFoundError:  # Path.exists would also hide an I/O error
        return True
    with target.open("rb") as file:
        if file.read(len(_MERGED_HEADER)) == _MERGED_HEADER.encode():
            return True
    try:
        first = next(events := read_events(target)).get("pid")
        return any(event.get("pid") != first for event in events)
    except (NotATimelineError, StopIteration):
        return False


def _parse_event(line: str) -> Event | None:
    text = line.strip().removesuffix(",")
    if not text.startswith("{"):
        return None
    try:
        event = json.loads(text)
    except (ValueError, RecursionError):  # The last line of a killed rank.
        return None
    return event if isinstance(event, dict) and "ph" in event else None


def _read_whole_trace(path: Path) -> Iterator[Event]:
    with reraising((ValueError, RecursionError), NotATimelineError, f"{path} is not a timeline: "):
        trace = json.loads(read_text(path))
    events = trace.get("traceEvents") if isinstance(trace, dict) else trace
    if not isinstance(events, list):
        raise NotATimelineError(f"{path} is not a timeline: it has no list of events")
    yield from (event for event in events if isinstance(event, dict) and "ph" in event)


def _is_complete(path: Path) -> bool:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 16))
        return file.read().rstrip().endswith((b"]", b"}"))


def main(argv: Sequence[str]) -> int:
    """Runs ``hora timeline``. Returns 1 if a file cannot be read or written."""
    parser = ArgumentParser(
        prog="hora timeline", description="Process timeline files.", allow_abbrev=False
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="merge")
    merging = commands.add_parser(
        "merge",
        help="merge the timelines of several ranks into one file, with one process per rank",
        allow_abbrev=False,
    )
    merging.add_argument("out", type=Path, metavar="OUT", help="the output file")
    merging.add_argument("files", type=Path, nargs="+", metavar="FILE", help="one rank's timeline")
    args = parser.parse_args(argv)
    if args.out.resolve() in {file.resolve() for file in args.files}:
        parser.error(f"{args.out} is both the output and an input")
    try:
        warnings = merge(args.out, args.files)
    except (NotATimelineError, OSError) as error:
        return parser.fail(error)
    for warning in warnings:
        print(f"hora timeline: {warning}", file=sys.stderr)
    print(f"{args.out}: {len(args.files)} timelines; open it in https://ui.perfetto.dev")
    return 0
