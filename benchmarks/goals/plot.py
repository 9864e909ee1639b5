"""The plot of the benchmarks page, and the chart of the README."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from benchmarks.goals.results import DDP_ON_GLOO, DDP_ON_HORA, Row, Tables

# The title, axis label and scale factor of each table that is plotted.
PANELS = {
    "racks": ("Two racks, 16 MiB", "milliseconds", 1e3),
    "one-host": ("One host, 2 ranks", "microseconds", 1e6),
}
STYLES = {
    "hora": {"color": "#0072b2", "marker": "o", "zorder": 3},
    "Gloo": {"color": "#e69f00", "marker": "s"},
    "Horovod": {"color": "#000000", "marker": "x"},
    "MPI": {"color": "#009e73", "marker": "^"},
    "Open MPI": {"color": "#56b4e9", "marker": "v"},
    "UCC": {"color": "#d55e00", "marker": "P"},
    "DeepSpeed": {"color": "#cc79a7", "marker": "D"},
}
SECONDS = "seconds (lower is better)"
# The title and axis label of each table in the chart, and its libraries.
CHART = {
    "efficiency": (
        "Scaling efficiency",
        "percent (higher is better)",
        ("hora", "Horovod", DDP_ON_HORA, DDP_ON_GLOO),
    ),
    "fine-tuning": ("BERT-Tiny classifier: 89 % zeros", SECONDS, ("hora", "Gloo")),
    "tied-fine-tuning": ("BERT-Tiny, tied embeddings: no zeros", SECONDS, ("hora", "Gloo")),
    "restarts": ("Restart after a failure", SECONDS, ("hora", "torchrun")),
}
# The other libraries have the color of Gloo.
CHART_COLORS = {
    "hora": "#0072b2",
    DDP_ON_HORA: "#56b4e9",
    "Horovod": "#777777",
    "torchrun": "#009e73",
}
OMITTED_CASES = ("6 hosts", "BBR")


def panels(tables: Tables) -> list[str]:
    """Returns the plotted tables that have rows."""
    return [name for name in PANELS if tables.get(name)]


def draw(tables: Tables, target: Path) -> None:
    """Writes the plot: one line for each case, with a marker for each library."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    names = panels(tables)
    legend = {}
    tables = {name: _shown_rows(tables, name) for name in names}
    # The panels are stacked, so that the text keeps its size at the width of a page.
    heights = [1.2 + 0.21 * len(tables[name]) for name in names]
    figure = Figure(figsize=(7, 0.5 + sum(heights)), layout="constrained")
    grid = figure.subplots(nrows=len(names), squeeze=False, height_ratios=heights)
    for axes, name in zip(grid.flat, names, strict=True):
        title, label, factor = PANELS[name]
        rows = list(tables[name].values())
        for library, style in STYLES.items():
            lines = [line for line, row in enumerate(rows) if library in row.values]
            if values := [factor * rows[line].values[library] for line in lines]:
                (legend[library],) = axes.plot(values, lines, linestyle="", **style)
        axes.set(title=title, xlabel=f"{label} (lower is better)", xscale="log")
        axes.set_yticks(range(len(rows)), list(tables[name]))
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.xaxis.set_major_formatter("{x:,g}")
        low, high = axes.get_xlim()
        axes.xaxis.set_major_locator(LogLocator(subs=(1,) if high > 100 * low else (1, 2, 5)))
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=4, frameon=False)
    save(figure, target)


def draw_chart(tables: Tables, target: Path) -> None:
    """Writes the chart: one group of bars for each case, and the efficiency in the left half."""
    from matplotlib.figure import Figure

    mosaic = [["efficiency", name] for name in CHART if name != "efficiency" and tables.get(name)]
    figure = Figure(figsize=(11, 2.7 * max(2, len(mosaic))), layout="constrained")
    for name, axes in figure.subplot_mosaic(mosaic or [["efficiency"]]).items():
        title, label, libraries = CHART[name]
        rows = _shown_rows(tables, name)
        height = 0.8 / len(libraries)
        for index, library in enumerate(libraries):
            values = [row.values.get(library, math.nan) for row in rows.values()]
            offsets = [line + (index + 0.5) * height - 0.4 for line in range(len(rows))]
            color = CHART_COLORS.get(library, STYLES["Gloo"]["color"])
            bars = axes.barh(offsets, values, height, color=color, label=library)
            axes.bar_label(bars, fmt="{:.0f}" if name == "efficiency" else "{:.1f}", padding=2)
        axes.set_yticks(range(len(rows)), [case.replace(", ", "\n") for case in rows])
        axes.set(xlabel=label, ylim=(max(1, len(rows)) - 0.5, -0.5), xmargin=0.15, axisbelow=True)
        axes.set_title(title, pad=24, weight="bold")
        style = {"frameon": False, "handlelength": 0.8, "columnspacing": 1, "handletextpad": 0.4}
        axes.legend(loc="lower center", bbox_to_anchor=(0.5, 0.98), ncols=4, **style)
    save(figure, target)


def _shown_rows(tables: Tables, name: str) -> dict[str, Row]:
    return {
        case.replace("`", "").removeprefix("Hugging Face ").removesuffix(", CUBIC"): row
        for case, row in tables.get(name, {}).items()
        if not any(omitted in case for omitted in OMITTED_CASES)
    }


def save(figure: Any, target: Path) -> None:
    """Gives a figure the common style and writes it, in the format of the file's suffix."""
    from matplotlib import rc_context

    for axes in figure.axes:
        axes.minorticks_off()
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    # Text instead of glyph paths keeps the file small. A fixed salt and date make it reproducible.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": target.stem}):
        figure.savefig(target, metadata={"Date": None} if target.suffix == ".svg" else None)
