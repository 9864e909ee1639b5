"""What faults have cost, as a table."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Fault(NamedTuple):
    """``standstill_s``: between two commits. ``raised_s``: until all others had an error."""

    kind: str
    standstill_s: float
    raised_s: float | None = None


def markdown(faults: Mapping[str, Sequence[Fault]]) -> str:
    """A row for each kind of fault of each cause."""
    rows = [
        "| cause | fault | times | standstill, ms: median, p99, most | all have raised, ms |",
        "|---|---|---|---|---|",
    ]
    for cause, found in faults.items():
        for kind in sorted({one.kind for one in found}):
            same = [one for one in found if one.kind == kind]
            standstill = _spread([one.standstill_s for one in same])
            raised = _spread([one.raised_s for one in same if one.raised_s is not None])
            rows.append(f"| {cause:8} | {kind:8} | {len(same):5} | {standstill} | {raised} |")
    return "\n".join(rows)


def _spread(seconds: Sequence[float]) -> str:
    if not seconds:
        return ""
    p99 = sorted(seconds)[len(seconds) * 99 // 100]
    return ", ".join(f"{1e3 * one:.0f}" for one in (statistics.median(seconds), p99, max(seconds)))
