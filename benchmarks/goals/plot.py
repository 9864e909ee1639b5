"""The plot of the benchmarks page: one line for each case, with a marker for each library."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.goals.results import Tables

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
    "Open MPI": {"color": "#009e73", "marker": "v"},
    "UCC": {"color": "#d55e00", "marker": "P"},
    "DeepSpeed": {"color": "#cc79a7", "marker": "D"},
}


def panels(tables: Tables) -> list[str]:
    """Returns the plotted tables that have rows."""
    return [name for name in PANELS if tables.get(name)]


def draw(tables: Tables, target: Path) -> None:
    """Writes the plot of the benchmarks page."""
    from matplotlib.figure import Figure

    names, legend = panels(tables), {}
    height = 1.4 + 0.21 * max(len(tables[name]) for name in names)
    figure = Figure(figsize=(2 + 4.2 * len(names), height), layout="constrained")
    for axes, name in zip(figure.subplots(ncols=len(names), squeeze=False)[0], names, strict=True):
        (title, label, factor), rows = PANELS[name], list(tables[name].values())
        for library, style in STYLES.items():
            lines = [line for line, row in enumerate(rows) if library in row.values]
            if values := [factor * rows[line].values[library] for line in lines]:
                (legend[library],) = axes.plot(values, lines, linestyle="", **style)
        axes.set(title=title, xlabel=f"{label} (lower is better)", xscale="log")
        axes.set_yticks(range(len(rows)), [case.replace("`", "") for case in tables[name]])
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.xaxis.set_major_formatter("{x:,g}")
    figure.legend(legend.values(), legend, loc="outside upper center", ncols=7, frameon=False)
    save(figure, target)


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
