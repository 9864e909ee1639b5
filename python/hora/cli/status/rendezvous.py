"""The status of a job whose ranks wait in a rendezvous."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import TypedDict, cast

from hora._internal.message_text import ranks_text
from hora.cli.status.jobs import Job, LocalRank
from hora.cli.status.processes import is_stopped
from hora.cli.status.snapshot import RankStatus, Snapshot, take_snapshot
from hora.diagnosis.collect import ABSENCES, RankReport, collect_reports


class RendezvousReport(TypedDict):
    """The answer of csrc/hora/membership/bootstrap/rendezvous/monitor.h. All ranks are global."""

    text: str
    address: str
    elapsed_ms: int
    missing: list[int]
    is_complete: bool  # whether all ranks but the missing ones are known to have arrived
    global_ranks: list[int]  # by group rank; may be empty if the two are equal


def query_rendezvous(job: Job, timeout_s: float) -> RendezvousReport | None:
    """Asks the first waiting rank that answers. Returns None if none does."""
    if not job.waiting:
        return None
    entries = collect_reports(timeout_s, sockets=[each.socket for each in job.waiting])
    return cast("RendezvousReport | None", entries[0].report)


def describe_rendezvous(report: RendezvousReport) -> str:
    """Returns the paragraph of the conclusion."""
    return f"{report['text'][:1].upper()}{report['text'][1:]}."


def snapshot_of_start(job: Job, report: RendezvousReport | None) -> Snapshot:
    """Returns the snapshot of a job that has no group yet."""
    numbers = (report and report["global_ranks"]) or range(job.size)
    missing = report["missing"] if report else []
    state = "starting" if report and report["is_complete"] else "unknown"
    ranks = {rank: RankStatus(rank, "", 0, state) for rank in sorted(numbers)}
    ranks |= {rank: RankStatus(rank, "", 0, "missing") for rank in missing}
    local = [_status_of(each, numbers) for each in job.waiting]
    ranks |= {each.rank: each for each in local}
    conclusion = [describe_rendezvous(report)] if report else []
    if stopped := [each.rank for each in local if each.state == "stopped"]:
        subject = ranks_text(stopped).capitalize()
        predicate = ABSENCES["stopped"][len(stopped) > 1]
        conclusion.append(f"{subject} on {socket.gethostname()} {predicate}, in the rendezvous.")
    return replace(
        take_snapshot(job.id, job.command(), [RankReport(0, "unresponsive", 0, "", None)], 0),
        elapsed_s=report["elapsed_ms"] / 1000 if report else 0.0,
        conclusion=conclusion or ["The rendezvous has just ended, or its ranks do not respond."],
        blocking_ranks=missing,
        ranks=list(ranks.values()),
    )


def _status_of(local: LocalRank, numbers: Sequence[int]) -> RankStatus:
    state = "stopped" if is_stopped(local.pid) else "starting"
    return RankStatus(numbers[local.rank], socket.gethostname(), local.pid, state)
