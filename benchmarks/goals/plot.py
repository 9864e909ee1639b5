"""The common style of the benchmarks' pictures."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def save(figure: Any, target: Path) -> None:
    """Gives a figure the common style and writes it, in the format of the file's suffix."""
    from matplotlib import rc_context

    for axes in figure.axes:
        axes.minorticks_off()
        axes.spines[["top", "right"]].set_visible(False)
    # Text instead of glyph paths keeps the file small. A fixed salt and date make it reproducible.
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": target.stem}):
        figure.savefig(target, metadata={"Date": None} if target.suffix == ".svg" else None)
