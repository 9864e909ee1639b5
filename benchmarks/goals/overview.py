"""The README's summary and chart. Both show only rows that have confidence intervals."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.goals import plot
from benchmarks.goals.markdown import difference_cell, table
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    HOROVOD_ALONE,
    NO_COMMUNICATION,
    ROOT,
    WITHOUT_TLS,
    Row,
    Tables,
)

CHART = ROOT / "docs" / "overview-results.svg"
TABLES = ("step-time", "restarts")
RESTART_CASE = "Hugging Face `Trainer`, lost rank"
PEERS = (DDP_ON_GLOO, "Horovod")
PEER_COLOR = "#777777"
COMPUTATION_COLOR = "#dddddd"


@dataclass(frozen=True)
class Case:
    """A training step that the README shows."""

    prefix: str  # of its name in the table "step-time"; the name of a processor may follow
    kind: str  # "real" or "simulated"
    subject: str
    is_charted: bool = False
    variants: tuple[str, ...] = ("hora",)

    @property
    def title(self) -> str:
        return f"{self.kind.capitalize()} {self.subject}"


_BOTH = ("hora", WITHOUT_TLS)
CASES = (
    Case("Simulated ResNet-50, 4 hosts", "simulated", "ResNet-50, 4 hosts, 500 Mbit/s", True),
    Case(
        "Simulated ResNet-50, 2 racks", "simulated", "ResNet-50, 2 racks, 133 Mbit/s uplink", True
    ),
    Case("Simulated ResNet-50, 10 Gbit/s", "simulated", "ResNet-50, 2 hosts, 10 Gbit/s"),
    Case("ResNet-18, 1 Gbit/s", "real", "ResNet-18, 2 hosts, 1 Gbit/s"),
    Case("ResNet-18, 10 Gbit/s", "real", "ResNet-18, 2 hosts, 10 Gbit/s", True, _BOTH),
    Case("Transformer, 10 Gbit/s", "real", "transformer, 2 hosts, 10 Gbit/s", False, _BOTH),
)


def _steps(tables: Tables) -> dict[Case, Row]:
    """Returns the newest row of each case that has been compared with DDP on Gloo."""
    rows = sorted(tables.get("step-time", {}).items(), key=lambda x: (x[1].date, x[1].origin))
    return {
        case: row
        for case in CASES
        for name, row in rows
        if name.startswith(case.prefix) and row.difference("hora", DDP_ON_GLOO)
    }


def _restart(tables: Tables) -> Row | None:
    row = tables.get("restarts", {}).get(RESTART_CASE)
    return row if row and row.difference("hora", "torchrun") else None


def has_chart(tables: Tables) -> bool:
    return bool(_restart(tables)) or any(case.is_charted for case in _steps(tables))


def _score(rows: list[Row], peer: str, noun: str) -> str:
    verdicts = ("faster", "tied", "slower")
    counts = Counter(x.verdict(*verdicts) for row in rows if (x := row.difference("hora", peer)))
    if not (clauses := [f"{x} in {counts[x]}" for x in verdicts if counts[x]]):
        return ""
    clauses[0] += f" of {counts.total()} {noun}{'' if counts.total() == 1 else 's'}"
    listed = " and ".join(filter(None, [", ".join(clauses[:-1]), clauses[-1]]))
    return f"Against {peer}, hora is {listed}."


def _scores(steps: dict[Case, Row], kind: str) -> str:
    """Returns a sentence for each peer about the "real" or the "simulated" cases."""
    rows = [row for case, row in steps.items() if case.kind == kind]
    return " ".join(filter(None, (_score(rows, peer, f"{kind} case") for peer in PEERS)))


def _restart_sentence(row: Row) -> str:
    own, other = row.values["hora"], row.values["torchrun"]
    verdict = row.differences["hora"]["torchrun"].verdict(
        f"{other / own:.1f} times as fast as torchrun",
        "which is a tie with torchrun",
        f"which is {own / other:.1f} times as long as torchrun takes",
    )
    return (
        f"After the loss of a rank, hora resumes a Hugging Face `Trainer` in {own:.1f} s, "
        f"{verdict} (hora {row.origin})."
    )


def summary(tables: Tables) -> str:
    """Returns the README's conclusion, its chart and its table."""
    steps = _steps(tables)
    lines, rows = [], []
    for case, row in steps.items():
        for name in (name for name in case.variants if name in row.values):
            title = case.title if name == "hora" else "… the same without TLS"
            lines.append([title, *(difference_cell(row, name, peer) for peer in PEERS)])
            rows.append(row)
    description = "The times of training steps and of a restart, with hora and with other libraries"
    paragraphs = [
        f"**{real}**" if (real := _scores(steps, "real")) else "",
        _scores(steps, "simulated"),
        table(["hora's training step", *(f"Against {peer}" for peer in PEERS)], lines, rows),
        _restart_sentence(restart) if (restart := _restart(tables)) else "",
        f"![{description}]({CHART.relative_to(ROOT)})" if has_chart(tables) else "",
    ]
    return "\n\n".join(filter(None, paragraphs))


def draw_chart(tables: Tables, target: Path) -> None:
    """Writes the chart, whose panels are stacked so that its text is legible on a phone."""
    from matplotlib.figure import Figure

    panels = [
        (case.title, row, [name for name in (*case.variants, *PEERS) if name in row.values])
        for case, row in _steps(tables).items()
        if case.is_charted
    ]
    legend = "Time of a step; light gray is the step without communication" if panels else ""
    if restart := _restart(tables):
        panels.append(("Time to resume a Trainer after a lost rank", restart, ["hora", "torchrun"]))
    bars = [len(names) for *_, names in panels]
    figure = Figure(figsize=(5, 0.3 + 0.42 * len(bars) + 0.25 * sum(bars)), layout="constrained")
    figure.get_layout_engine().set(h_pad=0.07)
    figure.suptitle(legend, size=10)
    grid = figure.subplots(nrows=len(panels), squeeze=False, height_ratios=bars)
    for axes, (title, row, names) in zip(grid.flat, panels, strict=True):
        _draw_bars(axes, row, names)
        axes.annotate(title, (0.02, 1.06), xycoords=("figure fraction", axes), weight="bold")
    plot.save(figure, target)


def _draw_bars(axes: Any, row: Row, names: list[str]) -> None:
    totals = [row.values[name] for name in names]
    colors = [plot.STYLES["hora"]["color"] if name in _BOTH else PEER_COLOR for name in names]
    labels = []
    for name, total in zip(names, totals, strict=True):
        difference = row.difference("hora", name)
        tie = ", ties with hora" if difference and difference.is_tie else ""
        labels.append(f"{total:.{2 if NO_COMMUNICATION in row.values else 1}f} s{tie}")
    axes.bar_label(axes.barh(names, totals, color=colors), labels, padding=3, size=9)
    if local := row.values.get(NO_COMMUNICATION):
        alone = [row.values.get(HOROVOD_ALONE, local) if x == "Horovod" else local for x in names]
        axes.barh(names, list(map(min, alone, totals)), color=COMPUTATION_COLOR)
    axes.set(xticks=[], xmargin=0.75)
    axes.invert_yaxis()
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)
