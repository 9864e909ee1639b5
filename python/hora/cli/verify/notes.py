"""The paragraphs that follow the verdict. They do not change the exit status."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence

from hora.cli.verify.records import Run

_MAX_ROWS = 5  # of a table


def discarded_files(runs: Sequence[Run]) -> list[str]:
    """Names ``--keep`` if the runs have created large files."""
    sizes: dict[str, int] = {}
    for run in runs:
        sizes |= run.discarded
    largest = sorted(sizes, key=lambda path: -sizes[path])[:_MAX_ROWS]
    rows = [f"  {_size(sizes[x]):>9}  --keep {shlex.quote(_short(x))}" for x in largest]
    heading = (
        "Note: hora verify has discarded large new files, so each run creates them again. If they "
        "are a download, pass the option below. Do not keep a checkpoint or a cache that the "
        "script computes, because the command changes its values."
    )
    return ["\n".join([heading, *rows])] if rows else []


def _size(count: float) -> str:
    for unit in "bytes", "kB", "MB", "GB":
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} TB"


def _short(path: str) -> str:
    """Returns a path relative to the working directory, if that contains it."""
    return path.removeprefix(os.path.join(os.getcwd(), ""))
