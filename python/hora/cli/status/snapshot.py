"""The state of a job at one moment: the conclusion, and one entry per rank."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from hora._internal.message_text import ranks_text
from hora.diagnosis.advice import NEW_GROUP_REMEDY
from hora.diagnosis.call_site import DATA_LOADER, NEW_GROUP, holds_gil, known_call
from hora.diagnosis.collect import ABSENCES, RankReport
from hora.diagnosis.performance import analyze, describe_blocked_time, describe_long_wait, shares
from hora.diagnosis.progress import (
    Progress,
    assess,
    describe_places,
    duration_text,
    idle_main_thread,
)
from hora.diagnosis.report import Report, is_monitored_barrier, recent_part
from hora.diagnosis.wait_graph import WaitGraph
from hora.diagnosis.waits import awaited_operation


@dataclass(frozen=True)
class Operation:
    """The operation that a rank waits for."""

    name: str
    kind: str
    group: str
    group_desc: str
    age_s: float


@dataclass(frozen=True)
class RankStatus:
    """One rank. The fields are the keys of ``--json``; the shares divide the recent past."""

    rank: int
    host: str
    pid: int
    state: str
    computing: float | None = None
    waiting: float | None = None
    transferring: float | None = None
    operation: Operation | None = None
    holds_gil: bool = False
    stack: tuple[str, ...] = ()  # the frames of the main thread, outermost first


@dataclass(frozen=True)
class RackStatus:
    """One rack, zone or site. ``label`` is None if the racks were measured."""

    label: str | None
    hosts: list[str]


@dataclass(frozen=True)
class Snapshot:
    """A job. The fields are the keys of ``--json``. No text is escaped."""

    job: str
    command: str
    elapsed_s: float
    conclusion: list[str]  # paragraphs: the progress with the most urgent cause, then the others
    slowest_rank: int | None
    slow_hosts: list[str]
    deadlock: list[int]
    blocking_ranks: list[int]  # the roots of the main chain of waiting ranks
    ranks: list[RankStatus]
    racks: list[RackStatus] = field(default_factory=list)  # empty if the job has one rack
    progress: Progress = field(default_factory=Progress)
    gpu_backends: dict[str, str] = field(default_factory=dict)  # by the name of the group

    def as_json(self, with_stacks: bool) -> dict[str, Any]:
        """Returns the object that ``--json`` prints."""
        fields = asdict(self)
        if not with_stacks:
            for rank in fields["ranks"]:
                del rank["stack"]
        return {"format": 1, **fields}


def take_snapshot(
    job: str, command: str, entries: Sequence[RankReport], window_s: float
) -> Snapshot:
    """Draws the conclusion from the reports, whose collection took ``window_s``."""
    reports = [each.report for each in entries if each.report is not None]
    graph = WaitGraph(entries, window_s)
    progress, lead = assess(entries, graph.blocked, graph.waits)
    hang = graph.main_hang(None if progress.state == "unknown" else progress.idle_ranks)
    roots = hang.roots if hang else []
    period = f"the last {duration_text(progress.recent_s)}" if progress.recent_s else "the run"
    performance = analyze(map(recent_part, reports), period)
    causes = [hang.text] if hang else []
    causes += _absences([each for each in entries if each.rank not in roots])
    causes += performance.findings
    causes = causes or _observations(entries, progress, period)
    return Snapshot(
        job=job,
        command=command,
        elapsed_s=max((report["elapsed_s"] for report in reports), default=0.0),
        conclusion=[f"{lead} {causes[0]}".strip(), *causes[1:]] if causes else [lead],
        slowest_rank=performance.slowest_rank,
        slow_hosts=list(performance.slow_hosts),
        deadlock=graph.deadlock,
        blocking_ranks=roots,
        ranks=[_status_of(each) for each in entries],
        racks=_racks(reports),
        progress=progress,
        gpu_backends={
            group["name"]: group["gpu_backend"]
            for report in reversed(reports)
            for group in report["groups"]
            if group.get("gpu_backend")  # the job may run an earlier version
        },
    )


def hosts_text(hosts: Sequence[str]) -> str:
    """Returns "h1", "h1, h2" or "5 hosts" for the distinct, known hosts."""
    names = [name for name in dict.fromkeys(hosts) if name]
    return ", ".join(names) if len(names) <= 2 else f"{len(names)} hosts"


def _observations(entries: Sequence[RankReport], progress: Progress, period: str) -> list[str]:
    """Returns what remains to be said about a job in which no rank or link is the cause."""
    if progress.state == "unknown":
        return [f"The job does not report its progress. At the moment, {describe_places(entries)}."]
    calls = [known_call(each.stack) for each in entries]
    if progress.idle_ranks:
        return [NEW_GROUP_REMEDY] if NEW_GROUP in calls else []
    reports = [recent_part(each.report) for each in entries if each.report is not None]
    texts = describe_blocked_time(reports, period), describe_long_wait(reports)
    found = [text for text in texts if text]
    if idle := {each.rank: past["idle_s"] for each in entries if (past := idle_main_thread(each))}:
        found.append(
            f"On {ranks_text(idle)}, only background threads have made calls for "
            f"{duration_text(min(idle.values()))}. Unless they train the model, the job is stuck: "
            f"{describe_places(entries)}."
        )
    elif 2 * calls.count(DATA_LOADER) > len(calls):
        found.append(
            f"At the moment, {describe_places(entries)}. If further queries show the same, data "
            "loading limits the job."
        )
    elif progress.is_quiet and not found:
        found.append(
            "No rank or link has delayed the earlier steps. At the moment, "
            f"{describe_places(entries)}."
        )
    elif progress.has_slowed and not found:
        found.append(f"No rank or link is the cause. At the moment, {describe_places(entries)}.")
    return found or ["No rank or link delays the job."]


def _racks(reports: Sequence[Report]) -> list[RackStatus]:
    racks: dict[int, RackStatus] = {}
    for report in reports:
        if rack := report.get("rack"):  # the job may run an earlier version
            hosts = racks.setdefault(rack["number"], RackStatus(rack["label"], [])).hosts
            if report["host"] not in hosts:
                hosts.append(report["host"])
    return [racks[number] for number in sorted(racks)]


def _absences(entries: Sequence[RankReport]) -> list[str]:
    """Returns one sentence for each state of the ranks without a report."""
    by_state = defaultdict(list)
    for each in entries:
        if each.state != "ok":
            by_state[each.state].append(each)
    sentences = []
    for state, absent in by_state.items():
        predicate = ABSENCES[state][len(absent) > 1]
        subject = ranks_text(each.rank for each in absent).capitalize()
        hosts = hosts_text([each.host for each in absent])
        sentences.append(f"{subject}{f' on {hosts}' if hosts else ''} {predicate}.")
    return sentences


def _status_of(entry: RankReport) -> RankStatus:
    if entry.report is None:
        return RankStatus(entry.rank, entry.host, entry.pid, entry.state)
    report = entry.report
    is_held = holds_gil(entry.stack)
    frames = [line.strip() for line in entry.stack.splitlines()[is_held:]]
    return RankStatus(
        entry.rank,
        entry.host,
        entry.pid,
        entry.state,
        *shares(recent_part(report)),
        operation=_current_operation(report),
        holds_gil=is_held,
        stack=tuple(reversed(frames)),
    )


def _current_operation(report: Report) -> Operation | None:
    if (awaited := awaited_operation(report)) is None:
        return None
    pending, group = awaited
    name = pending["name"]
    kind = pending["kind"]
    if is_monitored_barrier(pending):
        name = "monitored_barrier"
        kind = "barrier"
    return Operation(name, kind, group["name"], group["desc"], pending["age_s"])
