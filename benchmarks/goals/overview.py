"""The README's table and chart. Both show hora's speed in the same cases."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from benchmarks.goals import plot
from benchmarks.goals.markdown import TIE, speed_cell, speed_text, table
from benchmarks.goals.results import DDP_ON_GLOO, DDP_ON_HORA, ROOT, WITHOUT_TLS, Row, Tables

CHART = ROOT / "docs" / "overview-results.svg"
RESTART_CASE = "Hugging Face `Trainer`, lost rank"
COLORS = {"Gloo": "#d55e00", "Horovod": "#0072b2"}  # of the bars, by peer
TICKS = (0.25, 0.5, 1, 2, 5, 10, 20)


@dataclass(frozen=True)
class Case:
    """A saved row that the README shows."""

    title: str
    table: str
    row: str
    variant: str = "hora"


_RACKS = "Simulated ResNet-50, 2 racks of 4 hosts"
_DISTANT = "DDP step, 3 MB, 16 hosts, CUBIC"
CASES = (
    Case("Allreduce of 12 KB, fast link, encrypted", "two-hosts", "12 KB, unlimited link, TLS"),
    Case("Allreduce of 64 MiB, one host", "one-host", "allreduce, 64 MiB"),
    Case("Small DDP step, 16 distant hosts †", "distant", _DISTANT),
    Case("Simulated ResNet-50 step, slow rack uplink", "step-time", _RACKS),
    Case("MLP step, one host", "steps", "`wrap_optimizer`, 28 MB MLP"),
    Case("ResNet-18 step, 1 Gbit/s", "step-time", "ResNet-18, 1 Gbit/s"),
    Case("ResNet-18 step, 10 Gbit/s", "step-time", "ResNet-18, 10 Gbit/s"),
    Case("… without encryption", "step-time", "ResNet-18, 10 Gbit/s", WITHOUT_TLS),
    Case("… with DDP †", "step-time", "ResNet-18, 10 Gbit/s", DDP_ON_HORA),
    Case("Transformer step, 10 Gbit/s", "step-time", "Transformer, 10 Gbit/s"),
    Case("Simulated ResNet-50 step, 10 Gbit/s", "step-time", "Simulated ResNet-50, 10 Gbit/s"),
    Case("Allreduce of 25 MB, fast link, encrypted", "two-hosts", "25 MB, unlimited link, TLS"),
)


def measured_cases(tables: Tables) -> dict[Case, Row]:
    """Returns the row of each case that has been measured."""
    rows = {case: tables.get(case.table, {}).get(case.row) for case in CASES}
    return {case: row for case, row in rows.items() if row and case.variant in row.values}


def _column_of(peer: str, row: Row) -> str:
    return DDP_ON_GLOO if peer == "Gloo" and DDP_ON_GLOO in row.values else peer


def _restart_sentence(tables: Tables) -> str:
    if not (row := tables.get("restarts", {}).get(RESTART_CASE)):
        return ""
    return (
        f"After the loss of a rank, a Hugging Face `Trainer` resumes in {row.values['hora']:.1f} s "
        f"under `horarun`, and in {row.values['torchrun']:.1f} s under torchrun."
    )


def summary(tables: Tables) -> str:
    """Returns the README's chart, its table and the time of a restart."""
    cases = measured_cases(tables)
    lines = [
        [case.title, *(speed_cell(row, case.variant, _column_of(x, row)) for x in COLORS)]
        for case, row in cases.items()
    ]
    description = "hora's speed against Gloo and Horovod, in the cases of the table below"
    paragraphs = [
        f"![{description}]({CHART.relative_to(ROOT)})" if cases else "",
        table(["hora's speed (above 1× is faster)", *(f"Against {x}" for x in COLORS)], lines),
        _restart_sentence(tables),
    ]
    return "\n\n".join(filter(None, paragraphs))


def draw_chart(tables: Tables, target: Path) -> None:
    """Writes the chart, on a logarithmic scale. Each bar starts at the peer's speed."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    cases = measured_cases(tables)
    figure = Figure(figsize=(6.4, 0.9 + 0.34 * len(cases)), layout="constrained")
    axes = figure.subplots()
    for line, (case, row) in enumerate(cases.items()):
        peers = [peer for peer in COLORS if _column_of(peer, row) in row.values]
        for index, peer in enumerate(peers):
            column = _column_of(peer, row)
            text = speed_text(row, case.variant, column)
            speed = 1 if text == TIE else row.speed(case.variant, column)
            position = line + 0.4 * (index - (len(peers) - 1) / 2)
            axes.barh(position, speed - 1, height=0.38, left=1, color=COLORS[peer])
            axes.annotate(
                text,
                (speed, position),
                xytext=(3 if speed >= 1 else -3, 0),
                textcoords="offset points",
                ha="left" if speed >= 1 else "right",
                va="center",
                size=8,
                color=COLORS[peer] if text == TIE else "black",  # a tie has no bar
            )
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.use_sticky_edges = False  # leaves room for the labels on both sides of 1×
    axes.margins(x=0.15)
    low, high = axes.get_xlim()
    axes.set_xticks([x for x in TICKS if low <= x <= high])
    axes.xaxis.set_major_formatter("{x:g}×")
    axes.set_xlabel("hora's speed (above 1× is faster)")
    axes.set_yticks(range(len(cases)), [case.title for case in cases])
    axes.set_ylim(len(cases) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    legend = [Patch(color=color, label=f"Against {peer}") for peer, color in COLORS.items()]
    axes.legend(handles=legend, loc="lower right", frameon=False)
    plot.save(figure, target)
