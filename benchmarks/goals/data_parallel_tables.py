"""The Markdown tables of the suite "data_parallel", which report.py publishes."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from benchmarks.goals.markdown import cells_of, difference_cell, table
from benchmarks.goals.results import (
    AUTO_SHARES,
    BOTH_OPTIONS,
    DDP_ON_GLOO,
    DIVIDED,
    FIXED_SHARES,
    GLOO_BF16,
    GROUPED,
    MASKED,
    NO_COMMUNICATION,
    ONE_PROCESS,
    ONE_PROCESS_MASKED,
    ONE_PROCESS_SORTED,
    PARALLEL,
    PARALLEL_DIVIDED,
    PASSES,
    REBALANCED,
    UNEQUAL_DDP,
    UNPADDED,
    WRAPPED_LOADER,
    Row,
    Tables,
    format_value,
    passes_suffix,
)

_ONE_HOST = ("encoder", "decoder", "translation", "speech")
_REBALANCED = (*_ONE_HOST, "encoder-hosts", "eight-ranks")
_LENGTH_VARIANTS = (
    DDP_ON_GLOO, ONE_PROCESS, ONE_PROCESS_SORTED, ONE_PROCESS_MASKED, GROUPED, REBALANCED, DIVIDED,
    MASKED, UNPADDED,
)  # fmt: skip


def _rows(tables: Tables, *names: str) -> dict[str, Row]:
    return {case: row for name in names for case, row in tables.get(name, {}).items()}


def _time_cell(row: Row, name: str) -> str:
    """Returns a variant's time, with its speed against DDP."""
    (cell,) = cells_of(row, [name])
    if name in (DDP_ON_GLOO, NO_COMMUNICATION) or not {name, DDP_ON_GLOO} <= row.values.keys():
        return cell
    return f"{cell} ({row.speed(name, DDP_ON_GLOO):.2f}×)"


def _times(rows: dict[str, Row], names: Sequence[str], own: str, other: str) -> str:
    """Returns the times of ``names``, and the difference between ``own`` and ``other``."""
    lines = (
        [case, *(_time_cell(row, name) for name in names), difference_cell(row, own, other)]
        for case, row in rows.items()
    )
    return table(["Step", *names, f"{own} against {other}"], lines)


def _lengths(tables: Tables, *names: str) -> str:
    """Returns the times on rows of different lengths, with the passes of ``batch_rebalance``."""
    others = (REBALANCED, UNPADDED)
    lines = []
    for name in names:
        for case, row in tables.get(name, {}).items():
            cells = {each: _time_cell(row, each) for each in _LENGTH_VARIANTS}
            cells[REBALANCED] += passes_suffix(tables, name, case)
            differences = (difference_cell(row, MASKED, other) for other in others)
            lines.append([case, *cells.values(), *differences])
    headings = (f"{MASKED} against {x}" for x in (REBALANCED, UNPADDED.lower()))
    return table(["Step", *_LENGTH_VARIANTS, *headings], lines)


def _values(
    heading: str, rows: dict[str, Row], names: Sequence[str], text: Callable[[Row, str], str]
) -> str:
    lines = (
        [case, *(text(row, name) if name in row.values else "–" for name in names)]
        for case, row in rows.items()
    )
    return table([heading, *names], lines)


def _loading(rows: dict[str, Row], names: Sequence[str]) -> str:
    """Returns the times of ``names``, and their differences from DDP."""
    compared = (DIVIDED, PARALLEL, PARALLEL_DIVIDED)
    lines = (
        [
            case,
            *(_time_cell(row, name) for name in names),
            *(difference_cell(row, name, DDP_ON_GLOO) for name in compared),
        ]
        for case, row in rows.items()
    )
    return table(["Step", *names, *(f"{x} against DDP" for x in compared)], lines)


def _plain(row: Row, name: str) -> str:
    return format_value(row.values[name], row.unit)


def _distance(row: Row, name: str) -> str:
    return f"{row.values[name] / 1e9:.0e}"


def _with_margin(row: Row, name: str) -> str:
    return f"{1e3 * row.values[name]:.2f} ± {1e3 * row.margins[name]:.2f} ms"


def _slow_rank(rows: dict[str, Row]) -> str:
    names = (DDP_ON_GLOO, UNEQUAL_DDP, ONE_PROCESS, *FIXED_SHARES, AUTO_SHARES)
    return "".join(
        _times({case: row}, names, AUTO_SHARES, min(FIXED_SHARES, key=row.values.__getitem__))
        for case, row in rows.items()
    )


def blocks(tables: Tables) -> dict[str, str]:
    """Returns the content of each block of the page."""

    def rows(*names: str) -> dict[str, Row]:
        return _rows(tables, *names)

    loaders = (DDP_ON_GLOO, WRAPPED_LOADER, DIVIDED, PARALLEL, PARALLEL_DIVIDED)
    senders = (DDP_ON_GLOO, GLOO_BF16, "hora", DIVIDED)
    memory = rows(*(f"{name}-memory" for name in _ONE_HOST))
    distances = rows(*(f"{name}-distance" for name in _ONE_HOST))
    passes = rows(*(f"{name}-passes" for name in _REBALANCED))
    added = rows("whole-batch-added")
    calls = list(dict.fromkeys(name for row in added.values() for name in row.values))
    return {
        "lengths": _lengths(tables, *_ONE_HOST),
        "lengths-hosts": _lengths(tables, "encoder-hosts"),
        "eight-ranks": _lengths(tables, "eight-ranks"),
        "lengths-passes": _values(REBALANCED, passes, list(PASSES), _plain),
        "lengths-memory": _values("Peak memory", memory, _LENGTH_VARIANTS, _plain),
        "lengths-distance": _values("Distance", distances, _LENGTH_VARIANTS, _distance),
        "slow-rank": _slow_rank(rows("slow-rank")),
        "balanced": _times(
            rows("balanced"), (DDP_ON_GLOO, DIVIDED, BOTH_OPTIONS), BOTH_OPTIONS, DIVIDED
        ),
        "whole-batch-added": _values("Added time", added, calls, _with_margin),
        "loading": _loading(rows("loading"), loaders),
        "loading-time": _values("Loading per step", rows("loading-time"), loaders, _plain),
        "call-share": _values("Share of the step", rows("call-share"), [DIVIDED], _plain),
        "autocast": _times(rows("autocast"), (NO_COMMUNICATION, *senders), DIVIDED, GLOO_BF16),
        "autocast-bytes": _values("Sent per host", rows("autocast-bytes"), senders, _plain),
    }
