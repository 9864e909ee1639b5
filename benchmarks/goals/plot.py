"""The plot of the collectives' benchmarks, and the style of all pictures."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.goals.results import Row, Tables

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
        axes.grid(alpha=0.3)
        axes.set(title=title, xlabel=f"{label} (lower is better)", xscale="log")
        axes.set_yticks(range(len(rows)), list(tables[name]))
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.xaxis.set_major_formatter("{x:,g}")
        low, high = axes.get_xlim()
        axes.xaxis.set_major_locator(LogLocator(subs=(1,) if high > 100 * low else (1, 2, 5)))
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=4, frameon=False)
    save(figure, target)


def _shown_rows(tables: Tables, name: str) -> dict[str, Row]:
    rows = tables[name].items()
    return {case.removesuffix(", CUBIC"): row for case, row in rows if "BBR" not in case}


def save(figure: Any, target: Path) -> None:
    """Gives a figure the common style and writes it, in the format of the file's suffix."""
    from matplotlib import rc_context

    for axes in figure.axes:
        axes.minorticks_off()
        axes.spines[["top", "right"]].set_visible(False)
    # Text instead of glyph paths keeps the file small. A fixed salt and date make it reproducible.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": target.stem}):
        figure.savefig(target, metadata={"Date": None} if target.suffix == ".svg" else None)
