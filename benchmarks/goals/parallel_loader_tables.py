"""The Markdown tables of the suite "loading", which report.py publishes."""

from __future__ import annotations

import math

from benchmarks.goals.markdown import cells_of, difference_cell, table
from benchmarks.goals.origins import SUBJECTS
from benchmarks.goals.results import (
    CALL,
    DDP_NEXT,
    DDP_ON_GLOO,
    LOADERS,
    NEXT,
    PARALLEL,
    PARALLEL_DIVIDED,
    TOGETHER,
    WHOLE_LOADER,
    Row,
    Tables,
)

# The assumptions of the derivation: DDP's step with 32 images, and the cores that only load.
DEVICES = {"CPU core, 3 s per step": (3.0, 0), "GPU, 40 ms per step, 8 workers": (0.04, 8)}
BYTES_PER_S = {"one host": math.inf, "10 Gbit/s": 10e9 / 8, "1 Gbit/s": 1e9 / 8}
SPEED = 0.9  # as a fraction of DDP's
MAX_RANKS = 1000  # the largest simulated job


def _multiple_of_ddp(row: Row, name: str) -> str:
    (cell,) = cells_of(row, [name])
    if name == DDP_ON_GLOO or name not in row.values:
        return cell
    return f"{cell} ({row.values[name] / row.values[DDP_ON_GLOO]:.2f})"


def _against_ddp(heading: str, rows: dict[str, Row]) -> str:
    """Returns each figure also as a multiple of DDP's, and the interval with ``divided``."""
    lines = (
        [
            case,
            *(_multiple_of_ddp(row, name) for name in LOADERS),
            difference_cell(row, PARALLEL_DIVIDED, DDP_ON_GLOO),
        ]
        for case, row in rows.items()
    )
    return table([heading, *LOADERS, f"{PARALLEL_DIVIDED} against DDP"], lines)


def _plain(heading: str, rows: dict[str, Row], names: tuple[str, ...]) -> str:
    return table([heading, *names], ([case, *cells_of(row, names)] for case, row in rows.items()))


def ranks_that_lose_a_tenth(tables: Tables) -> dict[tuple[str, str], list[int]]:
    """Derives the smallest job below ``SPEED``, by loader and link, for each of ``DEVICES``.

    Each further rank adds a constant time to the step. The result is empty if a figure is missing.
    """
    try:
        two, eight = (tables["loader-cpu"][f"Classification, {x} ranks"].values for x in (2, 8))
        megabytes = tables["loader-bytes"]["Classification, 10 Gbit/s"].values
        small, large = (
            tables["loader-simulated"][f"{x:,} ranks"].values[TOGETHER] for x in (2, MAX_RANKS)
        )
    except KeyError:
        return {}
    call_s = max(0, large - small) / (MAX_RANKS - 2)
    loading_s = max(0, two[WHOLE_LOADER] - two[DDP_ON_GLOO])
    exchange_s = max(0, eight[PARALLEL] - eight[PARALLEL_DIVIDED]) / 7

    def step_s(name: str, link: str, ranks: int, ddp_s: float, workers: int) -> float:
        transfer_s = 1e6 * (megabytes[name] - megabytes[DDP_ON_GLOO]) / BYTES_PER_S[link]
        per_rank_s = call_s + max(transfer_s, exchange_s if name == PARALLEL else 0)
        seconds = ddp_s + small + (ranks - 1) * per_rank_s
        if name != WHOLE_LOADER:
            return seconds
        if workers:  # they load while the device computes
            return max(seconds, ranks * loading_s / workers)
        return seconds + (ranks - 1) * loading_s

    def first_slow_job(name: str, link: str, ddp_s: float, workers: int) -> int:
        sizes = range(2, MAX_RANKS + 1)
        slow = (x for x in sizes if SPEED * step_s(name, link, x, ddp_s, workers) > ddp_s)
        return next(slow, MAX_RANKS + 1)

    return {
        (name, link): [first_slow_job(name, link, *device) for device in DEVICES.values()]
        for name in LOADERS[1:]
        for link in BYTES_PER_S
    }


def _derived(tables: Tables) -> str:
    lines = (
        [*case, *(f"{x:,}" if x <= MAX_RANKS else f"over {MAX_RANKS:,}" for x in ranks)]
        for case, ranks in ranks_that_lose_a_tenth(tables).items()
    )
    return table(["Ranks that lose a tenth (derived)", "Link", *DEVICES], lines)


def blocks(tables: Tables) -> dict[str, str]:
    """Returns the content of each block of the pages."""
    rows = {name: tables.get(name, {}) for name in SUBJECTS["parallel loading"]}
    return {
        "loader-cpu": _against_ddp("CPU time per rank", rows["loader-cpu"]),
        "loader-memory": _against_ddp("Peak memory per rank", rows["loader-memory"]),
        "loader-hosts": _against_ddp("Step on two hosts", rows["loader-hosts"]),
        "loader-bytes": _plain("Sent per host and step", rows["loader-bytes"], LOADERS),
        "loader-small": _plain("Time per batch", rows["loader-small"], LOADERS),
        "loader-simulated": _plain(
            "CPU time", rows["loader-simulated"], (NEXT, CALL, TOGETHER, DDP_NEXT)
        ),
        "loader-derived": _derived(tables),
    }
