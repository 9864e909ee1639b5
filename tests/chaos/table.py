"""Markdown table of recovery times."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Fault(NamedTuple):
    """An injected fault.

    ``pause_s`` is the longest time between two commits. ``raised_s`` is the time until all other
    ranks had raised.
    """

    kind: str
    pause_s: float
    raised_s: float | None = None


def markdown(faults: Mapping[str, Sequence[Fault]]) -> str:
    """Returns a table with a row for each cause and kind of fault."""
    rows = [
        "| cause | fault | times | pause, ms: median, p99, max | all have raised, ms |",
        "|---|---|---|---|---|",
    ]
    for cause, found in faults.items():
        for kind in sorted({one.kind for one in found}):
            same = [one for one in found if one.kind == kind]
            pause = _spread([one.pause_s for one in same])
            raised = _spread([one.raised_s for one in same if one.raised_s is not None])
            rows.append(f"| {cause:8} | {kind:8} | {len(same):5} | {pause} | {raised} |")
    return "\n".join(rows)


def _spread(seconds: Sequence[float]) -> str:
    if not seconds:
        return ""
    p99 = sorted(seconds)[len(seconds) * 99 // 100]
    return ", ".join(f"{1e3 * one:.0f}" for one in (statistics.median(seconds), p99, max(seconds)))
