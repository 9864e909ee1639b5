"""Collects the reports of all ranks of a job."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass

from hora import _core
from hora.diagnosis.report import Report

# The states other than "ok", with the text for one rank and for several ranks.
ABSENCES = {
    "stopped": ("is stopped by a signal or a debugger", "are stopped by a signal or a debugger"),
    "unresponsive": ("does not respond", "do not respond"),
    "unreachable": ("is unreachable: its host is silent", "are unreachable: their host is silent"),
    "exited": ("has exited", "have exited"),
}


@dataclass(frozen=True)
class RankReport:
    """The answer of one rank, or the reason why there is none."""

    rank: int
    state: str  # "ok", or a key of ABSENCES
    pid: int  # 0 if unknown
    host: str
    report: Report | None  # None unless the state is "ok"
    stack: str = ""  # see csrc/hora/bindings/python/main_thread_stack.h


def collect_reports(
    timeout_s: float = 2.0, *, stacks: bool = False, sockets: Sequence[str] | None = None
) -> list[RankReport]:
    """Returns one entry per rank, ordered by rank. Waits ``timeout_s`` for a silent rank.

    Without ``sockets``, asks the job of this process, and returns nothing if there is none.
    Otherwise asks the ranks with these socket names. If none of them responds, returns only their
    entries, with the rank -1.
    """
    entries = _core.collect_reports(timeout_s, stacks, None if sockets is None else list(sockets))
    return [
        RankReport(
            rank, state, pid, _text(host), json.loads(_text(report or b"null")), _text(stack)
        )
        for rank, state, pid, host, report, stack in entries
    ]


def _text(data: bytes) -> str:
    return data.decode(errors="replace")
