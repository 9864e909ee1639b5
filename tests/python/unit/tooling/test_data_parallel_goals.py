"""benchmarks/goals: the data, the targets and the tables of divided calls. No job is started."""

from __future__ import annotations

import contextlib
import itertools
import statistics
import sys
from pathlib import Path
from unittest import mock

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[4]))

from benchmarks.cluster.ranks import JobError
from benchmarks.goals import balance_goals, balance_steps, report, results, text_lengths
from benchmarks.goals.__main__ import GOALS, save
from benchmarks.goals.measure import Bench
from benchmarks.goals.results import (
    AUTO_SHARES,
    BOTH_OPTIONS,
    DDP_ON_GLOO,
    FIXED_SHARES,
    GROUPED,
    MASKED,
    ONE_PROCESS,
    REBALANCED,
)

RUN = "2026-01-02 at commit `abc1234` (hora 0.2.0), on 2 cores (Chip) with PyTorch 2.13.0"


def job_at(distance):
    """Returns a job whose weights have this distance from those of one process."""
    return mock.Mock(call=lambda *_: [100.0], call_on=lambda *_: [distance])


@pytest.fixture
def step_seconds(monkeypatch):
    """Replaces the jobs. A variant's step takes its entry of the result, or 1 s."""
    seconds = {}

    def start_variants(_bench, _setup, names):
        return contextlib.nullcontext({name: job_at(2e-8) for name in names})

    def measure(_, started, case, **__):
        return {name: [seconds.get(name, 1.0)] * case.turns for name in started}

    monkeypatch.setattr(balance_goals, "start_variants", start_variants)
    monkeypatch.setattr(balance_goals, "measure", measure)
    monkeypatch.setattr(balance_goals, "busy_processes", mock.MagicMock())
    return seconds


@pytest.mark.parametrize(
    ("kind", "median", "mean"),
    [(text_lengths.INSTRUCTIONS, 60, 76.7), (text_lengths.SENTENCES, 28, 30.3)],
)
def test_lengths_of_a_short_run_have_the_median_and_the_mean_of_their_distribution(
    kind, median, mean
):
    lengths = list(itertools.chain(*text_lengths.random_batches(kind, 32, 4)))
    assert statistics.median(lengths) == pytest.approx(median, abs=1)
    assert statistics.fmean(lengths) == pytest.approx(mean, rel=0.02)


@pytest.mark.parametrize("case", balance_goals.ENCODER_CASES.values(), ids=lambda case: case.name)
def test_grouped_batches_of_a_short_run_are_as_wide_as_those_of_a_long_run(case):
    short, long = (
        text_lengths.grouped_batches(case.lengths, case.batch_size, count)
        for count in (case.turns, text_lengths.GROUP_BATCHES)
    )
    assert len(short) == case.turns
    width = statistics.fmean(map(max, long))
    assert statistics.fmean(map(max, short)) == pytest.approx(width, rel=0.03)


def test_pieces_of_eight_ranks_have_each_row_once():
    (lengths,) = text_lengths.random_batches(text_lengths.INSTRUCTIONS, 64, 1)
    texts = [[row] * length for row, length in enumerate(lengths)]
    pieces = [x for rank in range(8) for x in balance_steps._pieces_of(MASKED, texts, rank, 8)]
    assert sorted(itertools.chain(*pieces)) == texts


@pytest.mark.parametrize(("name", "fails"), [(MASKED, True), (DDP_ON_GLOO, True), (GROUPED, False)])
def test_only_grouping_may_miss_the_weights_of_one_process(name, fails):
    with pytest.raises(JobError, match=name) if fails else contextlib.nullcontext():
        balance_goals.distances_from_one_process({ONE_PROCESS: job_at(0), name: job_at(4e-5)})


@pytest.mark.parametrize(
    ("code", "seconds", "status"),
    [
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 1.35}, "holds"),
        ("D1", {DDP_ON_GLOO: 2.4, REBALANCED: 1.35}, "MISSED"),
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 1.3}, "MISSED"),
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 1.35, GROUPED: 0.9}, "MISSED"),
        ("D2", {REBALANCED: 1.1}, "holds"),
        ("D2", {REBALANCED: 0.9}, "MISSED"),
        ("D3", {DDP_ON_GLOO: 2, AUTO_SHARES: 1.04}, "holds"),
        ("D3", {DDP_ON_GLOO: 2, min(FIXED_SHARES): 0.9}, "MISSED"),
        ("D4", {BOTH_OPTIONS: 1.01}, "holds"),
        ("D4", {BOTH_OPTIONS: 1.03}, "MISSED"),
    ],
)
def test_status_follows_the_targets(step_seconds, code, seconds, status):
    step_seconds |= seconds
    assert Bench().measure(GOALS[code]).status == status


def test_goal_is_published_without_changing_other_tables(step_seconds, monkeypatch, tmp_path):
    for name in ("comparisons", "algorithms"):
        (tmp_path / f"{name}.json").write_bytes(results.path_of(name).read_bytes())
    monkeypatch.setattr(results, "RESULTS", tmp_path)
    monkeypatch.setattr(report, "publish", mock.Mock())

    def page():
        pages = report.render(results.load(results.path_of("comparisons")))
        return pages[report.PAGE] + pages[report.DEVELOPMENT_PAGE]

    before = page()
    step_seconds |= {DDP_ON_GLOO: 2.0, REBALANCED: 0.8}
    for code in ("D2", "D3", "D4", "D5"):
        outcome = Bench().measure(GOALS[code])
        save(mock.Mock(publish=True, output=None), code, RUN, outcome.tables)
    after = page()
    assert set(before.splitlines()) < set(after.splitlines())
    assert "Measured with hora 0.2.0 on 2 cores (Chip)" in after
    cells = "2,000 ms | 1,000 ms (2.00×) | 800 ms (2.50×) | 1,000 ms (2.00×)"
    assert f"| DistilGPT-2, reviews, batch 8 | {cells} | **25.0 ± 0.0% longer** |" in after
    assert "| DistilGPT-2, reviews, batch 8 | 2e-08 | 2e-08 | 2e-08 |" in after
    assert "| MiniLM, instructions, batch 32, 10 Gbit/s | 2,000 ms |" in after
