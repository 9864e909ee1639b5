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
    """Returns a table with a row for each scenario and kind of fault."""
    rows = [
        "| scenario | fault | count | pause, ms: median, p99, max | detection on all ranks, ms |",
        "|---|---|---|---|---|",
    ]
    for scenario, injected in faults.items():
        for kind in sorted({fault.kind for fault in injected}):
            of_kind = [fault for fault in injected if fault.kind == kind]
            pause = _percentiles([fault.pause_s for fault in of_kind])
            raised = _percentiles(
                [fault.raised_s for fault in of_kind if fault.raised_s is not None]
            )
            rows.append(f"| {scenario:19} | {kind:9} | {len(of_kind):5} | {pause} | {raised} |")
    return "\n".join(rows)


def _percentiles(seconds: Sequence[float]) -> str:
    if not seconds:
        return ""
    p99 = sorted(seconds)[len(seconds) * 99 // 100]
    return ", ".join(
        f"{1e3 * value:.0f}" for value in (statistics.median(seconds), p99, max(seconds))
    )
