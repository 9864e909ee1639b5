"""Draws what ways_to_train.py has measured: a picture for the page of each algorithm.

python benchmarks/algorithms/pictures_of_ways.py [RESULTS.jsonl] [FOLDER]

On the left is what was learnt from so many bytes, on the right how long it takes to learn as much
as LEARNT where lines are slow or fast: as long as the steps compute, and as their bytes travel.
"""

from __future__ import annotations

import json
import math
import sys
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

from ways_to_train import COMPUTING, RESULTS

Record = dict[str, Any]
Look = tuple[float, float, float]  # steps, megabytes, the share that is right
PAGES = Path(__file__).resolve().parents[2] / "docs" / "concepts"
ALL = "allreduce"  # what each page compares with
WAYS = {
    "compression": ("Int8", "Int4", "OneBit", "TopK 1 %", "PowerSGD"),
    "local-sgd": (
        "every 4 steps",
        "every 16 steps",
        "every 16 steps, DiLoCo",
        "every 16 steps, Int4",
    ),
    "gossip": ("exp2", "ring", "one-peer exp2", "one-peer exp2, Int8"),
    "parameter-server": ("synchronous", "staleness 3", "asynchronous"),
}
LEARNT = 0.8
LINES = [10 ** (1 + tenth / 10) for tenth in range(31)]  # Mbit/s
COLOURS = "#7f7f7f", "#1f77b4", "#ff7f0e", "#2ca02c", "#d62728", "#9467bd"


def looks_at(records: list[Record], way: str) -> list[Look]:
    """The means of all trainings."""
    rows = [record for record in records if record["way"] == way]
    looks = []
    for steps in sorted({row["steps"] for row in rows}):
        same = [row for row in rows if row["steps"] == steps]
        means = (fmean(row[field] for row in same) for field in ("megabytes", "right"))
        looks.append((steps, *means))
    return looks


def when_learnt(looks: list[Look]) -> tuple[float, float]:
    """After how many steps and megabytes, as if all grew evenly between two looks."""
    for before, after in pairwise([(0.0, 0.0, 0.0), *looks]):
        if after[2] >= LEARNT:
            share = (LEARNT - before[2]) / (after[2] - before[2])
            steps, megabytes = (before[i] + share * (after[i] - before[i]) for i in (0, 1))
            return steps, megabytes
    return math.nan, math.nan


def draw(records: list[Record], ways: tuple[str, ...], target: Path) -> None:
    """The format is that of the suffix. Needs matplotlib."""
    from matplotlib import rc_context
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    computing = next(record["seconds"] for record in records if record["way"] == COMPUTING)
    figure = Figure(figsize=(9, 4), layout="constrained")
    FigureCanvasAgg(figure)
    learning, lasting = figure.subplots(1, 2)
    for way, colour in zip((ALL, *ways), COLOURS, strict=False):
        looks = looks_at(records, way)
        _, sent, right = zip(*looks, strict=True)
        learning.plot(sent, right, ".-", color=colour, label=way)
        steps, megabytes = when_learnt(looks)
        seconds = [steps * computing + 8 * megabytes / mbit for mbit in LINES]
        lasting.plot(LINES, seconds, color=colour)
    learning.set(xscale="log", xlabel="MB that a host has sent", ylabel="new digits recognised")
    lasting.set(xscale="log", yscale="log", xlabel="Mbit/s between the hosts")
    lasting.set_ylabel(f"seconds until {LEARNT:.0%} are recognised")
    learning.yaxis.set_major_formatter("{x:.0%}")
    for axis in (learning.xaxis, lasting.xaxis, lasting.yaxis):
        axis.set_major_formatter("{x:,g}")
    for axes in (learning, lasting):
        axes.minorticks_off()
        axes.grid(alpha=0.3)
    figure.legend(loc="outside upper center", ncols=1 + len(ways), frameon=False)
    # Text as text makes a file ten times as small; no date, so that equal figures are equal files.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": target.stem}):
        figure.savefig(target, metadata={"Date": None} if target.suffix == ".svg" else None)


def main(words: list[str]) -> None:
    source = Path(words[0]) if words else RESULTS
    folder = Path(words[1]) if len(words) > 1 else PAGES
    records = [json.loads(line) for line in source.read_text().splitlines()]
    for page, ways in WAYS.items():
        draw(records, ways, folder / f"{page}.svg")


if __name__ == "__main__":
    main(sys.argv[1:])
