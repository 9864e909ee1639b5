"""The text that ``hora status`` prints. Every line is escaped, because it may contain names."""

from __future__ import annotations

import itertools
import statistics
import textwrap
from collections import defaultdict
from collections.abc import Sequence

from hora._internal.message_text import escape, ranks_text
from hora._internal.stack_trace import is_library
from hora.cli.status.jobs import Job
from hora.cli.status.snapshot import RackStatus, RankStatus, Snapshot, hosts_text
from hora.diagnosis.progress import duration_text

_MAX_RANK_ROWS = 16  # a larger job gets a summary
_MAX_SUMMARY_ROWS = 9
_MAX_NAMED_ROWS = 4  # for the ranks that the conclusion names
_MAX_PARAGRAPHS = 4
_MAX_STACKS = 6
_INNER_FRAMES = 6
_OWN_FRAMES = 3  # at each end of the user's code
_MAX_FRAMES = _INNER_FRAMES + 2 * _OWN_FRAMES
_MAX_RANKS_COLUMN = 20
_MAX_HOST_COLUMN = 24
_MIN_LAST_COLUMN = 20
_HEADINGS = ("rank", "host", "compute", "wait", "transfer", "age", "operation")


def render_jobs(jobs: Sequence[Job], width: int) -> str:
    """Returns a table of jobs."""
    rows = [(job.id, str(job.size), str(job.local_ranks[0].pid), job.command()) for job in jobs]
    return "\n".join(_table([("job", "ranks", "pid", "command"), *rows], "<>>", width))


def render(snapshot: Snapshot, width: int, *, with_stacks: bool, shows_all: bool) -> str:
    """Returns the conclusion and the table. Unless ``shows_all`` is set, their size is bounded."""
    lines = []
    for paragraph in snapshot.conclusion[: None if shows_all else _MAX_PARAGRAPHS]:
        lines += textwrap.wrap(escape(paragraph), width, break_on_hyphens=False)
    lines += ["", _shortened(escape(_title(snapshot)), width)]
    if snapshot.racks:
        racks = escape(_racks(snapshot.racks))
        lines.append(racks if shows_all else _shortened(racks, width))
    for paragraph in _gpu_backends(snapshot)[: None if shows_all else _MAX_PARAGRAPHS]:
        lines += textwrap.wrap(escape(paragraph), width, break_on_hyphens=False)
    is_summary = len(snapshot.ranks) > _MAX_RANK_ROWS and not shows_all
    groups = _summarized(snapshot) if is_summary else [[each] for each in snapshot.ranks]
    lines += _table([_HEADINGS, *map(_row, groups)], "<<>>>>", width)
    if is_summary:
        lines.append(
            "Rows of several ranks show medians and the largest age. --all lists all ranks."
        )
    if with_stacks:
        lines += map(escape, _stacks(snapshot, shows_all))
    return "\n".join(lines)


def _title(snapshot: Snapshot) -> str:
    size = len(snapshot.ranks)
    hosts = len({each.host for each in snapshot.ranks})
    parts = [f"Job {snapshot.job}: {_count(size, 'rank')}"]
    if all(each.host for each in snapshot.ranks):
        parts[0] += f" on {_count(hosts, 'host')}"
    if snapshot.elapsed_s:
        parts.append(f"running for {duration_text(snapshot.elapsed_s)}")
    return ", ".join(filter(None, [*parts, snapshot.command]))


def _racks(racks: Sequence[RackStatus]) -> str:
    """Measured racks have the syntax of HORA_RACKS, which pins them."""
    hosts = [",".join(rack.hosts) for rack in racks]
    if racks[0].label is None:
        return f"{_count(len(racks), 'rack')}, measured: {'/'.join(hosts)}"
    labels = [rack.label or "no label" for rack in racks]
    named = (f"{label} ({names})" for label, names in zip(labels, hosts, strict=True))
    return f"{_count(len(racks), 'rack')}: {', '.join(named)}"


def _gpu_backends(snapshot: Snapshot) -> list[str]:
    """Returns one sentence for each backend, which names its groups if there are several."""
    groups = defaultdict(list)
    for name, backend in snapshot.gpu_backends.items():
        groups[backend].append(name if name.startswith("process set ") else f"group '{name}'")
    sentences = []
    for backend, (first, *others) in groups.items():
        owners = f" of {first}" + (f" and {len(others)} more" if others else "")
        sentences.append(f"GPU tensors{owners if len(groups) > 1 else ''} use {backend}")
    return sentences


def _named_ranks(snapshot: Snapshot) -> list[int]:
    slowest = [] if snapshot.slowest_rank is None else [snapshot.slowest_rank]
    return list(dict.fromkeys([*slowest, *snapshot.blocking_ranks, *snapshot.deadlock]))


def _summarized(snapshot: Snapshot) -> list[list[RankStatus]]:
    """Groups the ranks by activity. The ranks and hosts of the conclusion come first."""
    named = _named_ranks(snapshot)[:_MAX_NAMED_ROWS]
    groups: dict[tuple[int, str, str], list[RankStatus]] = defaultdict(list)
    for each in snapshot.ranks:
        if each.rank in named:
            groups[0, str(each.rank), ""].append(each)
        elif each.host in snapshot.slow_hosts and each.state == "ok":
            groups[1, each.host, ""].append(each)
        else:
            groups[2 if each.state != "ok" else 3, "", _activity(each)].append(each)
    ordered = [groups[key] for key in sorted(groups, key=lambda key: (key[0], -len(groups[key])))]
    rest = [each for group in ordered[_MAX_SUMMARY_ROWS - 1 :] for each in group]
    return [*ordered[: _MAX_SUMMARY_ROWS - 1], rest] if rest else ordered


def _row(ranks: Sequence[RankStatus]) -> list[str]:
    numbers = ranks_text(each.rank for each in ranks).partition(" ")[2]
    shares = zip(*((r.computing, r.waiting, r.transferring) for r in ranks), strict=True)
    known = [[share for share in column if share is not None] for column in shares]
    ages = [each.operation.age_s for each in ranks if each.operation]
    activities = {_activity(each) for each in ranks}
    return [
        numbers if len(numbers) <= _MAX_RANKS_COLUMN else f"{len(ranks)} ranks",
        _shortened(escape(hosts_text([each.host for each in ranks])), _MAX_HOST_COLUMN) or "-",
        *(f"{100 * statistics.median(column):.0f} %" if column else "-" for column in known),
        duration_text(max(ages)) if ages else "-",
        activities.pop() if len(activities) == 1 else "(various)",
    ]


def _activity(rank: RankStatus) -> str:
    if rank.state != "ok":
        return f"({rank.state})"
    if (operation := rank.operation) is None:
        return "(computing, holds the GIL)" if rank.holds_gil else "(computing)"
    if operation.group.startswith("process set "):
        is_described = operation.kind in ("send", "recv", "join")
        name = operation.name if is_described else f"{operation.kind} '{operation.name}'"
        return name if operation.group == "process set 0" else f"{name} in {operation.group}"
    if operation.group_desc in ("", "undefined"):
        return f"{operation.name} in group '{operation.group}'"
    return f"{operation.name} in {operation.group_desc}"


def _stacks(snapshot: Snapshot, shows_all: bool) -> list[str]:
    """Returns each distinct stack once: those of the named ranks, then the most frequent ones."""
    by_stack = defaultdict(list)
    for each in snapshot.ranks:
        if each.state == "ok":
            by_stack[each.holds_gil, each.stack].append(each.rank)
    named = set(_named_ranks(snapshot))
    groups = sorted(by_stack.items(), key=lambda item: (named.isdisjoint(item[1]), -len(item[1])))
    shown = groups if shows_all else groups[:_MAX_STACKS]
    lines = []
    for (holds_gil, stack), ranks in shown:
        frames = list(stack) or ["(no Python stack is available)"]
        if len(frames) > _MAX_FRAMES + 1 and not shows_all:
            frames = _shortened_stack(frames)
        heading = ranks_text(ranks).capitalize() + (" (GIL held)" if holds_gil else "")
        lines += ["", f"{heading}:", *(f"  {frame}" for frame in frames)]
    if omitted_stacks := len(groups) - len(shown):
        lines += ["", f"--all shows {_count(omitted_stacks, 'more stack')}."]
    return lines


def _shortened_stack(frames: Sequence[str]) -> list[str]:
    """Keeps the innermost frames, and the first and the last frames of the user's code."""
    inner = range(len(frames))[-_INNER_FRAMES:]
    own = [i for i in range(inner.start) if not is_library(frames[i].removeprefix('File "'))]
    own = own or [0]  # the whole program is an installed package
    kept = {*own[:_OWN_FRAMES], *own[-_OWN_FRAMES:], *inner}
    lines = []
    for is_kept, indices in itertools.groupby(range(len(frames)), kept.__contains__):
        run = [frames[index] for index in indices]
        lines += run if is_kept or len(run) == 1 else [f"... {len(run)} more frames"]
    return lines


def _table(rows: Sequence[Sequence[str]], alignments: str, width: int) -> list[str]:
    """``alignments`` covers all columns but the last, which is shortened to fit ``width``."""
    widths = [max(len(row[column]) for row in rows) for column in range(len(alignments))]
    lines = []
    for *cells, last in rows:
        start = "".join(
            f"{cell:{alignment}{size}}  "
            for cell, alignment, size in zip(cells, alignments, widths, strict=True)
        )
        lines.append(start + _shortened(escape(last), max(width - len(start), _MIN_LAST_COLUMN)))
    return lines


def _shortened(text: str, width: int) -> str:
    return text if len(text) <= width else f"{text[: width - 3]}..."


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
