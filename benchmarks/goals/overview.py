"""The README's chart of hora's speed, and its sentence on restarts."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from benchmarks.goals import plot
from benchmarks.goals.markdown import TIE, speed_text
from benchmarks.goals.results import (
    AUTO_SHARES,
    DDP_ON_GLOO,
    DIVIDED,
    GLOO_VIEWS,
    GROUPED,
    MASKED,
    ONE_PROCESS,
    ONE_PROCESS_SORTED,
    REBALANCED,
    ROOT,
    UNEQUAL_DDP,
    Row,
    Tables,
    load,
    passes_suffix,
    path_of,
)

CHART = ROOT / "docs" / "overview-results.svg"
RESTART_CASE = "Hugging Face `Trainer`, lost rank"
# The label of each way to train without hora, other than plain DDP.
ALTERNATIVES = {
    REBALANCED: "batch_rebalance",
    GROUPED: "grouping, which changes the weights",
    ONE_PROCESS: "one process",
    ONE_PROCESS_SORTED: "one process",
    UNEQUAL_DDP: "DDP with unequal parts",
    GLOO_VIEWS: "DDP with bucket views",
    "Horovod": "Horovod, on an older PyTorch",
}
COLORS = {"Against DDP on Gloo": "#d55e00", "Against the best measured alternative": "#0072b2"}
TICKS = (0.25, 0.5, 0.7, 1, 1.5, 2, 3, 5, 10, 20)
UNCERTAIN_OPACITY = 0.35  # of a tie, and of a difference that has no interval


@dataclass(frozen=True)
class Case:
    """A saved row that the README shows."""

    title: str
    table: str
    row: str
    column: str  # that of hora


CASES = (
    Case("MiniLM, instructions\nmask", "encoder", "MiniLM, instructions, batch 32", MASKED),
    Case("MiniLM, short sentences\nmask", "encoder", "MiniLM, short sentences, batch 32", MASKED),
    Case("MiniLM, reviews\nmask", "encoder", "MiniLM, reviews, batch 16", MASKED),
    Case(
        "DistilGPT-2, instructions\nmask", "decoder", "DistilGPT-2, instructions, batch 16", MASKED
    ),
    Case(
        'MiniLM, one slow rank\nshares="auto"',
        "slow-rank",
        "MiniLM, equal lengths, batch 32",
        AUTO_SHARES,
    ),
    *(
        Case(f"ResNet-18\n2 hosts, {link}", "step-time", f"ResNet-18, {link}", DIVIDED)
        for link in ("1 Gbit/s", "10 Gbit/s")
    ),
)
# The chart starts with the cases of mask, among which are all rows of these tables.
WHOLE_TABLES = ("translation", "speech")
SHOWN_TABLES = {*WHOLE_TABLES, *(case.table for case in CASES)}


def saved_tables() -> Tables:
    """Returns the published tables of the suites that the chart shows."""
    suites = ("comparisons", "data_parallel")
    return {name: rows for each in suites for name, rows in load(path_of(each)).items()}


def measured_cases(tables: Tables) -> dict[Case, Row]:
    """Returns the row of each case that has been measured."""
    further = (
        Case(f"{row.rpartition(', batch')[0]}\nmask", name, row, MASKED)
        for name in WHOLE_TABLES
        for row in tables.get(name, {})
    )
    cases = sorted((*CASES, *further), key=lambda case: case.column != MASKED)
    rows = {case: tables.get(case.table, {}).get(case.row) for case in cases}
    return {case: row for case, row in rows.items() if row}


def _peers_of(row: Row) -> list[str]:
    """Returns the columns of DDP and, if the row has any, of the fastest alternative."""
    measured = sorted(row.values.keys() & ALTERNATIVES, key=row.values.__getitem__)
    return [DDP_ON_GLOO, *measured[:1]]


def _label_of(tables: Tables, case: Case, peer: str) -> str:
    passes = passes_suffix(tables, case.table, case.row) if peer == REBALANCED else ""
    return f" ({ALTERNATIVES[peer]}{passes})" if peer in ALTERNATIVES else ""


def _restart_sentence(tables: Tables) -> str:
    if not (row := tables.get("restarts", {}).get(RESTART_CASE)):
        return ""
    return (
        "After the loss of a rank, a small BERT's `Trainer` resumes in "
        f"{row.values['hora']:.1f} s with `horarun --max-restarts` and `--commit-steps`, whose "
        "spare processes have already imported the libraries. "
        f"torchrun starts new processes, and needs {row.values['torchrun']:.1f} s."
    )


def summary(tables: Tables) -> str:
    """Returns the README's chart and the time of a restart."""
    description = "The speed of a step with hora, against DDP and the best measured alternative"
    chart = f"![{description}]({CHART.relative_to(ROOT)})" if measured_cases(tables) else ""
    return "\n\n".join(filter(None, (chart, _restart_sentence(tables))))


def draw_chart(tables: Tables, target: Path) -> None:
    """Writes the chart, on a logarithmic scale. Each bar starts at the peer's speed."""
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    cases = measured_cases(tables)
    figure = Figure(figsize=(6.4, 1.2 + 0.48 * len(cases)), layout="constrained")
    axes = figure.subplots()
    for line, (case, row) in enumerate(cases.items()):
        peers = _peers_of(row)
        for index, (peer, color) in enumerate(zip(peers, COLORS.values(), strict=False)):
            text = speed_text(row, case.column, peer)
            speed = row.speed(case.column, peer)
            is_certain = text != TIE and row.difference(case.column, peer)
            opacity = 1 if is_certain else UNCERTAIN_OPACITY
            position = line + 0.4 * (index - (len(peers) - 1) / 2)
            axes.barh(position, speed - 1, height=0.38, left=1, color=color, alpha=opacity)
            axes.annotate(
                text + _label_of(tables, case, peer),
                (max(speed, 1), position),
                xytext=(3, 0),
                textcoords="offset points",
                va="center",
                size=8,
            )
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.use_sticky_edges = False  # leaves room for the labels
    axes.margins(x=0.15)
    low, high = axes.get_xlim()
    axes.set_xticks([x for x in TICKS if low <= x <= high])
    axes.xaxis.set_major_formatter("{x:g}×")
    axes.set_xlabel("Speed of a real step on two ranks (above 1×, hora is faster)")
    axes.set_yticks(range(len(cases)), [case.title for case in cases])
    axes.set_ylim(len(cases) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.spines["left"].set_visible(False)
    legend = [Patch(color=color, label=label) for label, color in COLORS.items()]
    figure.legend(handles=legend, loc="outside upper center", ncols=2, frameon=False)
    plot.save(figure, target)
