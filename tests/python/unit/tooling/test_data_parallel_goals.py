"""benchmarks/goals: the data, the targets and the tables of divided calls. No job is started."""

from __future__ import annotations

import contextlib
import itertools
import statistics
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[4]))

from benchmarks.cluster.ranks import JobError
from benchmarks.goals import balance_goals, balance_steps, overview, report, results, text_lengths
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
    ONE_PROCESS_SORTED,
    REBALANCED,
    UNEQUAL_DDP,
    UNPADDED,
)

RUN = "2026-01-02 at commit `abc1234` (hora 0.2.0), on 2 cores (Chip) with PyTorch 2.13.0"


def job_at(distance):
    """Returns a job whose weights have this distance from those of one process."""

    def call(function, *args):
        if function is balance_steps.time_passes:  # both ranks are fastest with 4 passes
            return [[[1 + abs(count - best)] * 2 for count in args[1]] for best in (3.5, 4)]
        return [100.0]

    return mock.Mock(call=call, call_on=lambda *_: [distance])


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
    monkeypatch.setattr(balance_goals, "download", mock.Mock())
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


@pytest.mark.parametrize(
    ("variant", "ranks"), [(MASKED, 8), (DDP_ON_GLOO, 8), (UNEQUAL_DDP, 2), (ONE_PROCESS_SORTED, 1)]
)
def test_pieces_of_all_ranks_have_each_row_once(variant, ranks):
    case = balance_goals.ENCODER_CASES["MiniLM, instructions, batch 32"]
    rows = [([row] * length,) for row, (length,) in enumerate(case.row_lengths(1)[0])]
    parts = (balance_steps._pieces_of(case, variant, rows, rank, ranks) for rank in range(ranks))
    assert sorted(row for part in parts for piece in part for row in piece) == rows


@pytest.mark.parametrize("case", balance_goals.TRANSLATION_CASES.values(), ids=lambda x: x.name)
def test_targets_follow_their_distribution(case):
    sources, targets = zip(*itertools.chain(*case.row_lengths(20)), strict=True)
    is_similar = case.lengths == text_lengths.SIMILAR_TARGETS
    assert statistics.median(targets) == pytest.approx(60 if is_similar else 30, rel=0.05)
    assert statistics.correlation(sources, targets) == pytest.approx(int(is_similar), abs=0.15)


@pytest.mark.parametrize(
    "case",
    [*balance_goals.TRANSLATION_CASES.values(), *balance_goals.SPEECH_CASES.values()],
    ids=lambda case: case.name,
)
def test_step_without_padding_has_the_positions_of_the_other_steps(case):
    real, even = (torch.tensor(case.row_lengths(case.turns, x)) for x in (MASKED, UNPADDED))
    assert torch.equal(even.amin(1), even.amax(1))
    torch.testing.assert_close(even.sum(1), real.sum(1), rtol=0.02, atol=0)


@pytest.mark.parametrize(
    ("batch_size", "tried"), [(8, ["1 pass", "2 passes", "4 passes"]), (16, [*results.PASSES])]
)
def test_batch_rebalance_takes_its_turns_with_the_fastest_number_of_passes(batch_size, tried):
    bench = mock.Mock(is_quick=True, turns=None)
    case = balance_steps.Case("MiniLM", text_lengths.REVIEWS, batch_size, turns=2)
    assert balance_goals.with_best_passes(bench, job_at(0), case, "table", "row").passes == 4
    assert list(bench.record.call_args.args[2]) == tried


@pytest.mark.parametrize(("name", "fails"), [(MASKED, True), (DDP_ON_GLOO, True), (GROUPED, False)])
def test_only_grouping_may_miss_the_weights_of_one_process(name, fails):
    with pytest.raises(JobError, match=name) if fails else contextlib.nullcontext():
        balance_goals.distances_from_one_process({ONE_PROCESS: job_at(0), name: job_at(4e-5)})


@pytest.mark.parametrize(
    ("code", "seconds", "status"),
    [
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 1.35}, "holds"),
        ("D1", {DDP_ON_GLOO: 2.4, REBALANCED: 1.35}, "MISSED"),
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 0.99}, "MISSED"),
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 1.35, UNPADDED: 0.86}, "MISSED"),
        ("D1", {DDP_ON_GLOO: 2.5, REBALANCED: 1.35, GROUPED: 0.9}, "MISSED"),
        ("D2", {REBALANCED: 1.1}, "holds"),
        ("D2", {REBALANCED: 0.9}, "MISSED"),
        ("D10", {DDP_ON_GLOO: 2.3}, "holds"),
        ("D10", {DDP_ON_GLOO: 2.2}, "MISSED"),
        ("D10", {DDP_ON_GLOO: 2.3, REBALANCED: 0.9}, "MISSED"),
        ("D11", {DDP_ON_GLOO: 1.41}, "holds"),
        ("D11", {DDP_ON_GLOO: 1.3}, "MISSED"),
        ("D3", {DDP_ON_GLOO: 2, AUTO_SHARES: 1.04}, "holds"),
        ("D3", {DDP_ON_GLOO: 2, min(FIXED_SHARES): 0.9}, "MISSED"),
        ("D4", {BOTH_OPTIONS: 1.01}, "holds"),
        ("D4", {BOTH_OPTIONS: 1.03}, "MISSED"),
    ],
)
def test_status_follows_the_targets(step_seconds, code, seconds, status):
    step_seconds |= seconds
    assert Bench().measure(GOALS[code]).status == status


def test_row_has_only_the_passes_of_its_own_run():
    old, new = (results.Row({"1 pass": 2.0, "2 passes": 1.0}, run=x) for x in ("old", "new"))
    tables = {"steps": {"a": new, "b": old, "c": old}, "steps-passes": {"a": new, "b": new}}
    assert [results.passes_suffix(tables, "steps", x) for x in "abc"] == [", 2 passes", "", ""]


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
    for code in ("D2", "D3", "D4", "D5", "D10"):
        outcome = Bench().measure(GOALS[code])
        save(mock.Mock(publish=True, output=None), code, RUN, outcome.tables)
    after = page()
    unchanged = {line for line in before.splitlines() if not line.startswith("Measured with")}
    assert unchanged < set(after.splitlines())
    assert "With hora 0.2.0 on 2 cores (Chip)" in after
    cells = "2,000 ms | 1,000 ms (2.00×) | 800 ms (2.50×), 4 passes" + 2 * " | 1,000 ms (2.00×)"
    assert f"| DistilGPT-2, reviews, batch 8 | {cells} | **25.0 ± 0.0% longer** |" in after
    assert "| DistilGPT-2, reviews, batch 8 | 2e-08 | 2e-08 | 2e-08 |" in after
    assert "| MiniLM, instructions, batch 32, 10 Gbit/s | 2,000 ms |" in after
    overview.draw_chart(overview.saved_tables(), tmp_path / "chart.svg")
    texts = "T5-small, independent targets", "0.80× (batch_rebalance, 4 passes)"
    assert all(f">{text}<" in (tmp_path / "chart.svg").read_text() for text in texts)
