"""benchmarks/goals: the targets and the tables of parallel_loader. No job is started."""

from __future__ import annotations

import sys
from pathlib import Path
from unittest import mock

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[4]))

from benchmarks.goals import parallel_loader_goals, parallel_loader_tables
from benchmarks.goals.measure import Bench
from benchmarks.goals.results import (
    LOADERS,
    PARALLEL,
    PARALLEL_DIVIDED,
    TOGETHER,
    WHOLE_LOADER,
    Row,
)
from benchmarks.goals.step_timing import Steps


def measure_one_host(monkeypatch, cpu_s, memory):
    """Runs L1 with the given figures. All others are 1."""

    def measure(_bench, case, _folder):
        samples = {name: [cpu_s.get(name, 1.0)] * 2 for name in case.variants}
        return Steps(*[samples] * 5), {name: memory.get(name, 1.0) for name in case.variants}

    monkeypatch.setattr(parallel_loader_goals, "measure", measure)
    monkeypatch.setattr(parallel_loader_goals, "image_folder", mock.MagicMock())
    return Bench().measure(parallel_loader_goals.loading_on_one_host)


@pytest.mark.parametrize(
    ("cpu_s", "memory", "status"),
    [
        ({WHOLE_LOADER: 2, PARALLEL: 1.29, PARALLEL_DIVIDED: 1.14}, {PARALLEL: 2}, "holds"),
        ({PARALLEL: 1.31}, {}, "MISSED"),
        ({PARALLEL_DIVIDED: 1.16}, {}, "MISSED"),
        ({}, {PARALLEL_DIVIDED: 1.16}, "MISSED"),
    ],
)
def test_status_follows_the_targets(monkeypatch, cpu_s, memory, status):
    assert measure_one_host(monkeypatch, cpu_s, memory).status == status


def test_table_shows_multiples_of_ddp_and_a_loss(monkeypatch):
    tables = measure_one_host(monkeypatch, {PARALLEL_DIVIDED: 1.25}, {}).tables
    blocks = parallel_loader_tables.blocks(tables)
    cells = "1,000 ms | – | – | 1,250 ms (1.25) | **25.0 ± 0.0% longer**"
    assert f"| Classification, 16 ranks | {cells} |" in blocks["loader-cpu"]
    assert blocks["loader-derived"] == ""  # it also needs L2 and L4


def test_derived_numbers_of_ranks_match_a_calculation_by_hand():
    def row(*values):
        return Row(dict(zip(LOADERS, values, strict=True)))

    # A further rank adds 100 ms of loading or 2 ms for the exchange, and 10 µs to the call.
    tables = {
        "loader-cpu": {
            "Classification, 2 ranks": row(0.1, 0.2, 0.102, 0.1),
            "Classification, 8 ranks": row(0.1, 0.8, 0.114, 0.1),
        },
        "loader-bytes": {"Classification, 10 Gbit/s": row(1, 1.125, 21, 1.125)},
        "loader-simulated": {
            "2 ranks": Row({TOGETHER: 0.001}),
            "1,000 ranks": Row({TOGETHER: 0.01098}),
        },
    }
    ranks = parallel_loader_tables.ranks_that_lose_a_tenth(tables)
    # After the 1 ms of any job, the further ranks may add 332.3 ms on a CPU, and 3.44 ms on a GPU.
    assert ranks[WHOLE_LOADER, "one host"] == [5, 4]  # 8 workers load 4 parts in 50 ms
    assert ranks[PARALLEL, "one host"] == [167, 3]  # 2.01 ms each
    assert ranks[PARALLEL, "1 Gbit/s"] == [4, 2]  # 160 ms each
    assert ranks[PARALLEL_DIVIDED, "1 Gbit/s"] == [331, 5]  # 1.01 ms each
    line = f"| {PARALLEL_DIVIDED} | one host | over 1,000 | 346 |"
    assert line in parallel_loader_tables.blocks(tables)["loader-derived"]
