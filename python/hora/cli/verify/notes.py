"""The paragraphs that follow the verdict. They do not change the exit status."""

from __future__ import annotations

import linecache
import os
import shlex
from collections import Counter
from collections.abc import Sequence

from hora.cli.verify.records import Run, Surplus

_MAX_ROWS = 5  # of a table
_MIN_COMPUTATION = 0.01  # a smaller share outside the divided calls gets no note
_MIN_BYTES = 0.1  # a smaller share of the surplus gets no remedy
_SURPLUS_REMEDIES = {
    Surplus.LOADED: (
        "loaded, as whole batches. Let each rank load only its part:",
        "loader = hvd.parallel_loader(loader)",
    ),
    Surplus.UNINDEXED: (
        "loaded, as whole batches. hvd.parallel_loader divides that work,",
        "if the dataset has __getitem__ and the loader has batches of indices",
    ),
    Surplus.EXCHANGED: (
        "received, as whole batches. With the default collate_fn, name the largest fields:",
        "loader = hvd.parallel_loader(loader, divided=0)",
    ),
    Surplus.RESULTS: (
        "received, as whole results. Compute the loss inside the call:",
        "return hvd.batch_mean(loss, count)",
    ),
}


def notes_on(runs: Sequence[Run]) -> list[str]:
    """Returns the paragraphs for all runs of the command."""
    found: list[str] = []
    if converted := next((each for each in runs if len(each.processes) > 1), None):
        found += _undivided_computation(converted), _shared_files(converted), _surplus(converted)
    return list(filter(None, [*found, _discarded_files(runs)]))


def _undivided_computation(run: Run) -> str:
    computation = run.processes[0].computation
    if computation is None or not run.uses_data_parallel:
        return ""
    outside = Counter(computation.outside)
    total = computation.inside + outside.total()
    if outside.total() <= _MIN_COMPUTATION * total:
        return ""
    return _table(
        f"Note: {_percent(outside.total() / total)} of the model's computation ran outside divided "
        "calls, where more ranks do not shorten it. Divide those calls too, as in predict = "
        "hvd.data_parallel(model.predict). These lines made them:",
        [
            f"{_percent(cost / total):>4}  {_short(x.file)}:{x.number}  "
            + linecache.getline(x.file, x.number).strip()
            for x, cost in outside.most_common()
        ],
    )


def _shared_files(run: Run) -> str:
    return _table(
        "Note: More than one rank has written these files, so they can be corrupt. Save with "
        "hvd.save_on_primary, write only if hvd.is_primary(), or give each rank its own file:",
        [
            f"{_short(path)}  (ranks {', '.join(map(str, ranks))})"
            for path, ranks in sorted(run.shared_files.items())
        ],
    )


def _surplus(run: Run) -> str:
    """Reports the rows of other ranks, whose number grows with the job, unlike the gradients."""
    if not run.uses_data_parallel:
        return ""
    steps, ranks = run.steps, len(run.processes)
    factor = (ranks - 1) / ranks / len(steps)
    sizes = {kind: factor * sum(step.whole_bytes[kind] for step in steps) for kind in Surplus}
    total, gradients = sum(sizes.values()), sum(x.gradient_bytes for x in steps) / len(steps)
    if total <= gradients:
        return ""
    rows = []
    for kind, (text, remedy) in _SURPLUS_REMEDIES.items():
        if sizes[kind] >= _MIN_BYTES * total:
            rows += [f"{_size(sizes[kind]):>9} {text}\n{'':14}{remedy}"]
    return _table(
        f"Note: In each step, a rank loads or receives {_size(total)} for the rows of the other "
        f"ranks, and its gradients have {_size(gradients)}. That amount grows with the job:",
        rows,
    )


def _discarded_files(runs: Sequence[Run]) -> str:
    """Names ``--keep`` if the runs have created large files."""
    sizes: dict[str, int] = {}
    for run in runs:
        sizes |= run.discarded
    largest = sorted(sizes, key=lambda path: -sizes[path])
    return _table(
        "Note: hora verify has discarded large new files, so each run creates them again. If they "
        "are a download, pass the option below. Do not keep a checkpoint or a cache that the "
        "script computes, because the command changes its values.",
        [f"{_size(sizes[each]):>9}  --keep {shlex.quote(_short(each))}" for each in largest],
    )


def _table(heading: str, rows: Sequence[str]) -> str:
    """Returns a paragraph with the first rows, or "" if there are none."""
    lines = [*rows[:_MAX_ROWS], *[f"and {len(rows) - _MAX_ROWS} more"] * (len(rows) > _MAX_ROWS)]
    return "\n  ".join([heading, *lines]) if rows else ""


def _percent(share: float) -> str:
    return f"{share:.0%}" if share >= 0.005 else "<1%"


def _size(count: float) -> str:
    for unit in "bytes", "kB", "MB", "GB":
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} TB"


def _short(path: str) -> str:
    """Returns a path relative to the working directory, if that contains it."""
    return path.removeprefix(os.path.join(os.getcwd(), ""))
