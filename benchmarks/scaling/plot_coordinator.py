"""Plot of the simulated negotiation cost: ``plot_coordinator.py [in.jsonl] [out.svg]``.

Requires matplotlib. Uses the last record for each combination of rank count and fan-out.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results" / "coordinator.jsonl"
PLOT = ROOT / "docs" / "concepts" / "coordinator.svg"
COLORS = {2: "#0072b2", 8: "#e69f00", 32: "#009e73"}  # by fan-out; other fan-outs are not plotted

Record = dict[str, Any]
Curves = dict[int, list[Record]]


def read(path: Path) -> Curves:
    """Returns the records by fan-out, each list sorted by rank count.

    Raises:
        SystemExit: ``path`` contains no coordinator records.
    """
    latest: dict[tuple[int, int], Record] = {}
    for line in path.read_text().splitlines():
        record = json.loads(line)
        if record.get("benchmark") == "coordinator":
            latest[record["fan_out"], record["ranks"]] = record
    if not latest:
        raise SystemExit(f"no coordinator records in {path}. Run the benchmark first")
    curves: Curves = defaultdict(list)
    for (fan_out, _), record in sorted(latest.items()):
        curves[fan_out].append(record)
    return curves


def draw(curves: Curves, path: Path) -> None:
    """Plots messages at the root, negotiation latency and memory against the number of ranks."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11, 3.6), layout="constrained")
    messages, latency, memory = figure.subplots(1, 3)
    # Larger jobs are simulated with fewer tensors, and memory grows with the number of tensors.
    # The memory panel therefore shows only the runs that have the same number of tensors.
    tensors = max(record["tensors"] for records in curves.values() for record in records)
    for fan_out in sorted(COLORS.keys() & curves.keys()):
        records = curves[fan_out]
        style = {"color": COLORS[fan_out], "marker": ".", "label": f"fan-out {fan_out}"}
        ranks = [record["ranks"] for record in records]
        counts = [record["steady_root_received"] + record["steady_root_sent"] for record in records]
        messages.plot(ranks, counts, **style)
        latency.plot(ranks, [record["steady_decision_us"] for record in records], **style)
        kib = {r["ranks"]: r["most_rank_bytes"] / 1024 for r in records if r["tensors"] == tensors}
        memory.plot(list(kib), list(kib.values()), **style)
    messages.set(title="Messages at the root", ylabel="messages per cached round")
    latency.set(title="Negotiation latency (simulated)", ylabel="latency of a cached round (µs)")
    memory.set(title=f"Memory with {tensors} tensors", ylabel="maximum memory per rank (KiB)")
    for axes in (messages, latency, memory):
        axes.set(xscale="log", xlabel="ranks", ylim=(0, 1.1 * axes.dataLim.ymax))
        axes.xaxis.set_major_formatter("{x:,g}")
        axes.minorticks_off()
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    for axes, stride in ((messages, 2), (latency, 2), (memory, 1)):
        axes.set_xticks(axes.lines[0].get_xdata()[::stride])
    figure.legend(handles=messages.lines, loc="outside lower center", ncols=3, frameon=False)
    # Text instead of glyph paths keeps the file small. A fixed salt and date make it reproducible.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "hora"}):
        figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def main() -> None:
    results = Path(sys.argv[1]) if len(sys.argv) > 1 else RESULTS
    draw(read(results), Path(sys.argv[2]) if len(sys.argv) > 2 else PLOT)


if __name__ == "__main__":
    main()
