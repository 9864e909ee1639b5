"""The README's chart of hora's speed, and its sentence on restarts."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from benchmarks.goals import plot
from benchmarks.goals.markdown import TIE, speed_text
from benchmarks.goals.recorded_gradients import AUTOCAST, FLOAT32
from benchmarks.goals.results import DDP_ON_GLOO, ROOT, Row, Tables

CHART = ROOT / "docs" / "overview-results.svg"
RESTART_CASE = "Hugging Face `Trainer`, lost rank"
COLORS = {"Gloo": "#d55e00", "Horovod": "#0072b2"}  # of the bars, by peer
TICKS = (0.25, 0.5, 0.7, 1, 1.5, 2, 3, 5, 10, 20)
TIE_OPACITY = 0.35


@dataclass(frozen=True)
class Case:
    """A saved row that the README shows."""

    title: str
    table: str
    row: str


CASES = tuple(
    Case(f"{work}\n{gbit} Gbit/s, {kind}", table, f"{row}, 2 hosts, {gbit} Gbit/s, {kind}")
    for gbit in (1, 10)
    for work, table, row in (
        ("Simulated step", "packed-steps", "step"),
        ("Allreduce", "packed-allreduce", "allreduce"),
    )
    for kind in (FLOAT32, AUTOCAST)
)


def measured_cases(tables: Tables) -> dict[Case, Row]:
    """Returns the row of each case that has been measured."""
    rows = {case: tables.get(case.table, {}).get(case.row) for case in CASES}
    return {case: row for case, row in rows.items() if row}


def _column_of(peer: str, row: Row) -> str:
    return DDP_ON_GLOO if peer == "Gloo" and DDP_ON_GLOO in row.values else peer


def _restart_sentence(tables: Tables) -> str:
    if not (row := tables.get("restarts", {}).get(RESTART_CASE)):
        return ""
    return (
        "**Recovery from memory.** "
        "After the loss of a rank, a Hugging Face `Trainer` with a small BERT resumes in "
        f"{row.values['hora']:.1f} s under `horarun`, and in "
        f"{row.values['torchrun']:.1f} s under torchrun."
    )


def summary(tables: Tables) -> str:
    """Returns the README's chart and the time of a restart."""
    description = "hora's speed against Gloo and Horovod on two hosts"
    chart = f"![{description}]({CHART.relative_to(ROOT)})" if measured_cases(tables) else ""
    return "\n\n".join(filter(None, (chart, _restart_sentence(tables))))


def draw_chart(tables: Tables, target: Path) -> None:
    """Writes the chart, on a logarithmic scale. Each bar starts at the peer's speed."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    cases = measured_cases(tables)
    figure = Figure(figsize=(6.4, 0.9 + 0.48 * len(cases)), layout="constrained")
    axes = figure.subplots()
    for line, row in enumerate(cases.values()):
        peers = [peer for peer in COLORS if _column_of(peer, row) in row.values]
        for index, peer in enumerate(peers):
            column = _column_of(peer, row)
            text = speed_text(row, "hora", column)
            speed = row.speed("hora", column)
            opacity = TIE_OPACITY if text == TIE else 1
            position = line + 0.4 * (index - (len(peers) - 1) / 2)
            axes.barh(position, speed - 1, height=0.38, left=1, color=COLORS[peer], alpha=opacity)
            axes.annotate(
                text,
                (speed, position),
                xytext=(3 if speed >= 1 else -3, 0),
                textcoords="offset points",
                ha="left" if speed >= 1 else "right",
                va="center",
                size=8,
            )
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.use_sticky_edges = False  # leaves room for the labels on both sides of 1×
    axes.margins(x=0.15)
    low, high = axes.get_xlim()
    axes.set_xticks([x for x in TICKS if low <= x <= high])
    axes.xaxis.set_major_formatter("{x:g}×")
    axes.set_xlabel("hora's speed with 25 MB of real gradients (above 1× is faster)")
    axes.set_yticks(range(len(cases)), [case.title for case in cases])
    axes.set_ylim(len(cases) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    legend = [Patch(color=color, label=f"Against {peer}") for peer, color in COLORS.items()]
    axes.legend(handles=legend, loc="lower right", frameon=False)
    plot.save(figure, target)
