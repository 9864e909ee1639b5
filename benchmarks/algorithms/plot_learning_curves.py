"""Plots of the results of learning_curves.py, one for the page of each algorithm.

    python -m benchmarks.algorithms.plot_learning_curves [RESULTS.jsonl] [FOLDER]

The left panel shows test accuracy against bytes sent. The right panel shows the time to reach
TARGET_ACCURACY against link bandwidth, estimated as compute time plus transfer time.
"""

from __future__ import annotations

import json
import math
import sys
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.goals import plot
from benchmarks.goals.results import RESULTS, ROOT

Record = dict[str, Any]
Point = tuple[float, float, float]  # steps, megabytes, accuracy
CURVES = RESULTS / "learning_curves.jsonl"
PAGES = ROOT / "docs" / "concepts"
COMPUTE_ONLY = "a step of one rank"
BASELINE = "allreduce"
# For each page, the variants to plot and their legend labels.
VARIANTS = {
    "compression": {"Int8": "Int8", "Int4": "Int4", "PowerSGD": "PowerSGD", "TopK 1 %": "TopK 1%"},
    "local-sgd": {x: x for x in ("every 4 steps", "every 16 steps", "every 16 steps, Int4")},
}
TARGET_ACCURACY = 0.8
BANDWIDTHS = [10 ** (1 + tenth / 10) for tenth in range(31)]  # Mbit/s
COLORS = "#0072b2", "#e69f00", "#009e73", "#cc79a7"


def mean_curve(records: list[Record], variant: str) -> list[Point]:
    """Returns the learning curve of ``variant``, averaged over the seeds."""
    rows = [record for record in records if record["variant"] == variant]
    curve = []
    for steps in sorted({row["steps"] for row in rows}):
        same = [row for row in rows if row["steps"] == steps]
        means = (fmean(row[field] for row in same) for field in ("megabytes", "accuracy"))
        curve.append((steps, *means))
    return curve


def cost_to_target(curve: list[Point]) -> tuple[float, float]:
    """Interpolates the steps and megabytes at TARGET_ACCURACY; NaN if it is never reached."""
    for before, after in pairwise([(0.0, 0.0, 0.0), *curve]):
        if after[2] >= TARGET_ACCURACY:
            fraction = (TARGET_ACCURACY - before[2]) / (after[2] - before[2])
            steps, megabytes = (before[i] + fraction * (after[i] - before[i]) for i in (0, 1))
            return steps, megabytes
    return math.nan, math.nan


def draw(records: list[Record], labels: dict[str, str], target: Path) -> None:
    """Writes one plot in the format given by the suffix of ``target``. Requires matplotlib."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    step_s = next(record["seconds"] for record in records if record["variant"] == COMPUTE_ONLY)
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    FigureCanvasAgg(figure)
    left, right = figure.subplots(1, 2)
    styles = {BASELINE: {"color": "gray", "linestyle": "--", "label": "allreduce (baseline)"}}
    for (variant, label), color in zip(labels.items(), COLORS, strict=False):
        styles[variant] = {"color": color, "label": label}
    for variant, style in styles.items():
        curve = mean_curve(records, variant)
        _, sent, accuracy = zip(*curve, strict=True)
        left.plot(sent, accuracy, marker=".", **style)
        steps, megabytes = cost_to_target(curve)
        seconds = [steps * step_s + 8 * megabytes / mbit for mbit in BANDWIDTHS]
        right.plot(BANDWIDTHS, seconds, **style)
    left.set(xscale="log", xlabel="data sent per host (MB)", ylabel="test accuracy")
    right.set(xscale="log", yscale="log", xlabel="link bandwidth (Mbit/s)")
    right.set_ylabel(f"estimated time to {TARGET_ACCURACY:.0%} accuracy (s)")
    left.yaxis.set_major_formatter("{x:.0%}")
    for axis in (left.xaxis, right.xaxis, right.yaxis):
        axis.set_major_formatter("{x:,g}")
    if left.get_xlim()[1] < 100 * left.get_xlim()[0]:  # too few decades to label the axis
        left.xaxis.get_major_locator().set_params(subs=(1, 2, 5))
    figure.legend(handles=left.lines, loc="outside upper center", ncols=len(styles), frameon=False)
    for axes in figure.axes:
        axes.grid(alpha=0.3)
    plot.save(figure, target)


def main(argv: list[str]) -> None:
    source = Path(argv[0]) if argv else CURVES
    folder = Path(argv[1]) if len(argv) > 1 else PAGES
    records = [json.loads(line) for line in source.read_text().splitlines()]
    for page, labels in VARIANTS.items():
        draw(records, labels, folder / f"{page}.svg")


if __name__ == "__main__":
    main(sys.argv[1:])
