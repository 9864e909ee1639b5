"""benchmarks/goals: the checks, the timing method and the published pages. No job is started."""

from __future__ import annotations

import contextlib
import itertools
import multiprocessing
import os
import random
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import psutil
import pytest
import torch
from support.jobs.waiting import wait_until

sys.path.insert(0, str(Path(__file__).resolve().parents[4]))

from benchmarks.algorithms import calls
from benchmarks.cluster import network
from benchmarks.cluster.ranks import JobError
from benchmarks.goals import (
    cluster_calls,
    cluster_goals,
    collectives,
    gpu_goals,
    host_goals,
    jobs,
    models,
    network_goals,
    origins,
    overview,
    packing_goals,
    paired,
    peers,
    recorded_gradients,
    recovery_goals,
    report,
    results,
    scaling_goals,
    scaling_steps,
    step_cost_goals,
    step_timing,
    training_steps,
    worker,
)
from benchmarks.goals.__main__ import GOALS, PUBLISHED, SUITES, parse_arguments, save
from benchmarks.goals.measure import Bench, Variant
from benchmarks.goals.results import Row, format_size
from benchmarks.gpu.resnet import resnet50

RUN = "2026-01-02 at commit `{}` (hora 0.2.0), on 2 cores (Chip) with PyTorch 2.13.0"


@pytest.fixture
def step_seconds(monkeypatch):
    """Replaces the hosts and the jobs. A library's step takes its entry of the result, or 1 s."""
    seconds = {}

    def time_steps(_, started, schedule):
        samples = {name: [seconds.get(name, 1.0)] * schedule.turns for name in started}
        return step_timing.Steps(samples, samples, samples, samples, samples)

    for module in (scaling_goals, step_cost_goals):
        monkeypatch.setattr(module, "time_steps", time_steps)
    for module, name in (
        (scaling_goals, "emulated"),
        (scaling_goals, "start_job"),
        (step_cost_goals, "emulated"),
        (step_cost_goals, "start_job"),
        (step_timing, "start_job"),
    ):
        monkeypatch.setattr(
            module, name, mock.Mock(return_value=contextlib.nullcontext(mock.Mock()))
        )
    return seconds


@pytest.fixture
def packed_steps(monkeypatch):
    """Replaces the measurements of T16. hora takes half the time and bytes, with equal bits."""
    checksums = {}

    def time_steps(_, started, schedule, run_step):
        halved = ("hora", results.WITHOUT_TLS, results.DIVIDED, results.DDP_ON_HORA)
        samples = {name: [0.5 if name in halved else 1.0] * schedule.turns for name in started}
        bits = {name: [checksums.get(name, 0)] * 2 for name in started}
        return step_timing.Steps(samples, samples, samples, samples, samples, bits)

    monkeypatch.setattr(packing_goals, "time_steps", time_steps)
    monkeypatch.setattr(recorded_gradients, "record", mock.Mock())
    for module, name in ((packing_goals, "emulated"), (step_timing, "start_job")):
        monkeypatch.setattr(
            module, name, mock.Mock(return_value=contextlib.nullcontext(mock.Mock()))
        )
    return checksums


def saved(tmp_path, *outcomes):
    """Returns the tables of the outcomes, after they have been written to a file."""
    for outcome in outcomes:
        results.save(tmp_path / "saved.json", outcome.tables, RUN.format("abc1234"))
    return results.load(tmp_path / "saved.json")


@pytest.mark.parametrize(
    ("degrees", "value"), [(1, 12.706), (2, 4.303), (24, 2.064), (1000, 1.962)]
)
def test_critical_values_match_the_table_of_the_t_distribution(degrees, value):
    assert paired.critical_value(degrees) == pytest.approx(value, abs=0.002)


def test_paired_interval_matches_that_of_students_sleep_data():
    first = [0.7, -1.6, -0.2, -1.2, -0.1, 3.4, 3.7, 0.8, 0.0, 2.0]
    second = [1.9, 0.8, 1.1, 0.1, -0.1, 4.4, 5.5, 1.6, 4.6, 3.4]
    difference = paired.difference(first, second)
    assert (difference.mean, difference.margin) == pytest.approx((-1.58, 0.8799), abs=1e-4)
    assert difference.in_percent_of(10) == "15.8 ± 8.8% shorter"
    assert paired.difference(second, first).in_percent_of(10) == "15.8 ± 8.8% longer"
    assert paired.difference(first, second[::-1]).in_percent_of(10).startswith("tie (-15.8 ± ")
    assert paired.Difference(1.23, 1.19, 20).in_percent_of(100) == "1.23 ± 1.19% longer"
    assert paired.Difference(-0.01, 3, 20).in_percent_of(100) == "tie (+0.0 ± 3.0%)"


def test_interval_of_a_ratio_contains_the_true_ratio_in_95_percent_of_the_runs():
    generator = random.Random(0)

    def contains_true_ratio():
        # As in an added time, both values contain the noise of one step without communication.
        shared = [generator.gauss(0, 20) for _ in range(30)]
        first, second = ([generator.gauss(mean + x, 20) for x in shared] for mean in (200, 100))
        ratio = paired.ratio(first, second)
        return abs(ratio.mean - 2) <= ratio.margin

    assert sum(contains_true_ratio() for _ in range(1000)) == pytest.approx(950, abs=20)


def test_sizes_use_the_unit_that_is_exact():
    sizes = [format_size(size) for size in (4, 8192, 12_000, 1_500_000, 64 << 20)]
    assert sizes == ["4 B", "8 KiB", "12 KB", "1.5 MB", "64 MiB"]


def test_pages_show_wins_losses_and_runs_but_no_empty_tables(tmp_path):
    path = tmp_path / "comparisons.json"
    win = Row({"hora": 2e-6, "Gloo": 9e-3, "MPI": 8e-6})
    loss = Row({"hora": 2e-3, "MPI": 1e-3})
    tables = {"one-host": {"allreduce, 4 B": win, "broadcast, 1 MiB": loss}}
    tables["switch"] = {"sum, CUBIC": win, "gather, BBR": loss}
    steps = {"hora": 3.0, "AllReduce": 4.0, "no communication": 2.0, "Gloo": 6.0}
    steps["One process"] = 1.0
    tables["steps"] = {"`ShardedUpdate`, MLP": Row(steps)}
    results.save(path, tables, RUN.format("abc1234"))
    page = "".join(report.render(results.load(path)).values())
    assert "| allreduce, 4 B | 2 µs | 9 ms | 8 µs | 4.0× MPI |\n" in page
    assert "| broadcast, 1 MiB | 2 ms | – | 1 ms | **0.50×** MPI |\n" in page
    assert "| MLP | 1.3× | **0.67×** |" in page
    assert "| `ShardedUpdate`, MLP | 3,000 ms | 6,000 ms | 1,000 ms | 2.0× Gloo |" in page
    assert "| sum |" in page and "| gather, BBR |" in page
    assert "With hora 0.2.0 on 2 cores (Chip) with PyTorch 2.13.0: steps on one host, " in page
    assert "abc1234" not in page
    assert "| Generation |" not in page


@pytest.mark.parametrize(
    ("run", "cases"),
    [
        (RUN.format("abc1234").replace("01-02", "01-03"), ["old", "new"]),
        (RUN.format("def5678"), ["new"]),
        (RUN.format("abc1234").replace("Chip", "Other"), ["new"]),
    ],
)
def test_row_of_another_commit_or_machine_replaces_its_whole_table(tmp_path, run, cases):
    path, row = tmp_path / "saved.json", Row({"hora": 1.0})
    results.save(path, {"steps": {"old": row}, "idle": {"old": row}}, RUN.format("abc1234"))
    results.save(path, {"steps": {"new": row}}, run)
    assert {x: list(rows) for x, rows in results.load(path).items()} == {
        "steps": cases,
        "idle": ["old"],
    }


def test_publishing_saves_only_the_tables_that_a_page_shows(step_seconds, monkeypatch, tmp_path):
    monkeypatch.setattr(results, "RESULTS", tmp_path)
    monkeypatch.setattr(report, "publish", mock.Mock())
    published = results.path_of("comparisons")
    results.save(published, {"allreduce-time": {"50 MB": Row({"hora": 1.0})}}, RUN)
    args = mock.Mock(publish=True, output=tmp_path / "all.json")
    bench = Bench()
    bench.on_record = lambda tables: save(args, "T9", RUN, tables)
    bench.measure(GOALS["T9"])
    assert results.load(published).keys() == {"step-time"}
    assert results.load(args.output).keys() >= {"step-time", "step-cpu", "step-traffic"}


def test_list_of_published_tables_matches_the_pages(packed_steps):
    tables = results.load(results.path_of("comparisons")) | Bench().measure(GOALS["T16"]).tables
    pages = report.render(tables)
    shown = {name for name in tables if report.render(tables | {name: {}}) != pages}
    elsewhere = (results.load(results.path_of(x)) for x in SUITES if x != "comparisons")
    assert shown == origins.PUBLISHED_TABLES.difference(*elsewhere)


def test_table_that_needs_further_rows_is_left_out_until_it_has_them():
    row = Row({"hora": 1.0})
    assert report.compression({"sent per host": row}) == ""


@pytest.mark.parametrize("tuned", [results.TUNED_GLOO, results.TUNED_HOROVOD])
def test_speed_is_against_the_faster_setting_of_another_library(tuned):
    row = Row({"hora": 2.0, "Gloo": 4.0, "Horovod": 4.0, tuned: 1.0})
    assert report.speed_against_best(row) == f"**0.50×** {tuned}"


def test_pages_show_horovod_beside_hora():
    times = {"hora": 1.0, "Horovod": 2.5}
    tables = {"one-host": {"allreduce, 1 MiB": Row(times | {"Gloo": 3.0})}}
    page = "".join(report.render(tables).values())
    assert "| allreduce, 1 MiB | 1,000 ms | 3,000 ms | 2,500 ms | 2.5× Horovod |" in page


@pytest.mark.parametrize(
    ("own", "difference"),
    [(0.8, "20.0 ± 0.0% shorter"), (1.0, "tie (+0.0 ± 0.0%)"), (1.25, "**25.0 ± 0.0% longer**")],
)
def test_step_times_follow_the_results(step_seconds, tmp_path, own, difference):
    step_seconds |= {"hora": own, "hora without TLS": 0.5, "Horovod": 3 * own}
    step_seconds |= {results.DIVIDED: 0.6, results.GLOO_VIEWS: own / 2}
    page = report.render(saved(tmp_path, Bench().measure(GOALS["T11"], "ResNet-18")))[report.PAGE]
    assert f" ms | {difference} | **100.0 ± 0.0% longer** | 66.7 ± 0.0% shorter |" in page
    assert "| … without TLS |  | 500 ms | 50.0 ± 0.0% shorter |" in page
    assert "| … with `data_parallel` |  | 600 ms | 40.0 ± 0.0% shorter |" in page


@pytest.mark.parametrize(
    ("own", "speed"), [(0.8, "1.2×"), (0.742, "1.3×"), (1.0, "tie"), (1.25, "0.80×")]
)
def test_chart_follows_the_results(tmp_path, own, speed):
    times = {results.DIVIDED: [own] * 2, "DDP on Gloo": [1.0] * 2, "Horovod": [3 * own] * 2}
    times[results.ONE_PROCESS] = [4 * own] * 2
    figures = paired.Figures(times, step_timing.PAIRS)
    row = "ResNet-18, 10 Gbit/s"
    outcome = Bench().measure(lambda bench: bench.record("step-time", row, figures))
    tables = saved(tmp_path, outcome)
    assert "](docs/overview-results.svg)" in report.render(tables)[report.README]
    overview.draw_chart(tables, tmp_path / "chart.svg")
    chart = (tmp_path / "chart.svg").read_text()
    texts = speed, "3.0× (Horovod, on an older PyTorch)", "2 hosts, 10 Gbit/s"
    assert all(f">{text}<" in chart for text in texts)
    assert "one process" not in chart


def test_packed_gradients_are_measured_with_the_default_settings_of_glibc(packed_steps):
    Bench().measure(GOALS["T16"])
    calls = step_timing.start_job.call_args_list
    assert {call.kwargs["keeps_freed_memory"] for call in calls} == {False}


def test_readme_shows_all_of_its_cases():
    cases = overview.measured_cases(overview.saved_tables())
    assert cases.keys() >= set(overview.CASES)
    lines = [line for case in cases for line in case.title.splitlines()]
    assert all(f">{line}<" in overview.CHART.read_text() for line in lines)


def test_page_shows_the_hosts_with_many_cores():
    times = {"hora": [0.02] * 2, "hora without TLS": [0.01] * 2}
    times |= {"DDP on Gloo": [0.04] * 2, "Horovod": [0.01] * 2}
    outcome = Bench().measure(
        lambda bench: step_cost_goals.record_means(bench, "many-cores-time", "case", times)
    )
    line = "| case | 20 ms | 10 ms | 40 ms | 10 ms | 2.0× |\n"
    assert line in report.render(outcome.tables)[report.DEVELOPMENT_PAGE]


def test_page_shows_the_bytes_and_the_speed_with_packed_gradients(packed_steps):
    outcome = Bench().measure(GOALS["T16"])
    page = report.render(outcome.tables)[report.PAGE]
    assert outcome.status == "holds"
    assert "| 2 hosts, 1 Gbit/s, bfloat16 | 0.50 | 500 ms | – | 1,000 ms | – | 2.0× | – |" in page
    step = "| 0.50 " + 4 * "| 500 ms " + 3 * "| 1,000 ms " + "| 2.0× | 2.0× |"
    assert f"| 2 hosts, 10 Gbit/s, autocast {step}" in page


@pytest.mark.parametrize("name", ["", *packing_goals.MAX_CPU_TIMES, results.DDP_ON_HORA])
def test_packed_results_must_have_the_bits_of_the_earlier_version(packed_steps, name):
    packed_steps[name] = 1
    outcome = Bench(reference_python="python").measure(GOALS["T16"], "Gbit/s")
    assert outcome.status == ("FAILED" if name else "holds")


def test_recorded_gradients_differ_between_ranks_and_show_the_effect_of_autocast(tmp_path):
    shares = {}
    for kind in (recorded_gradients.FLOAT32, recorded_gradients.AUTOCAST):
        rows = torch.load(recorded_gradients.record(kind, str(tmp_path)))
        assert rows.dtype == torch.float32 and not torch.equal(rows[0], rows[1])
        assert rows.count_nonzero() > 0.95 * rows.numel()
        shares[kind] = (rows == rows.bfloat16()).float().mean()
    assert shares["float32"] < 0.05 and shares["autocast"] > 0.95


def test_effect_of_freed_memory_compares_each_library_with_itself(step_seconds):
    step_seconds |= {"hora, returned": 1.25, "DDP on Gloo, kept": 0.5}
    assert report.freed_memory(Bench().measure(GOALS["T15"]).tables).splitlines()[2:] == [
        "| hora, page faults | 1.25 | 1 | – |",
        "| hora, time | 1,250 ms | 1,000 ms | 20.0 ± 0.0% shorter |",
        "| DDP on Gloo, page faults | 1 | 0.5 | – |",
        "| DDP on Gloo, time | 1,000 ms | 500 ms | 50.0 ± 0.0% shorter |",
    ]
    calls = step_cost_goals.start_job.call_args_list
    assert [call.kwargs["keeps_freed_memory"] for call in calls] == [True, False] * 2


@pytest.mark.parametrize(
    ("times", "seconds", "cell"),
    [
        ("1.9 2.0 2.1", "2.0 s", "4.0× torchrun"),
        ("5.0 7.0 9.0", "7.0 s", "tie with torchrun"),
        ("15 16 17", "16.0 s", "**0.50×** torchrun"),
    ],
)
def test_restart_sentence_follows_the_results(monkeypatch, times, seconds, cell):
    output = f"(median of {times})\n(median of 8 8 8)"
    monkeypatch.setattr(recovery_goals, "run_program", lambda *_, **__: output)
    monkeypatch.setattr(peers, "python_path", mock.Mock())
    pages = report.render(Bench().measure(GOALS["R2"], overview.RESTART_CASE).tables)
    assert re.search(f"resumes in {seconds} with `horarun.* needs 8.0 s", pages[report.README])
    assert f"| {seconds} | 8.0 s | {cell} |" in pages[report.PAGE]


@pytest.mark.parametrize("subject", origins.SUBJECTS)
def test_published_figures_of_a_subject_are_of_one_release_and_one_machine(subject):
    tables = {
        x: rows for suite in SUITES for x, rows in results.load(results.path_of(suite)).items()
    }
    assert len(origins.origins_of(tables, subject)) == 1, f"measure all tables of {subject} again"


def test_page_names_the_subjects_that_are_not_of_the_main_release():
    old, new = ({"row": Row({}, run=run)} for run in (RUN, RUN.replace("0.2.0", "0.3.0")))
    assert origins.describe({"encoder": old, "speech": old}).endswith("PyTorch 2.13.0.")
    main, others = origins.describe({"encoder": old, "speech": new, "steps": new}).split("\n\n")
    assert "0.3.0" in main
    assert others.startswith("- With hora 0.2.0 ") and others.endswith(": MiniLM on one host.")


def test_details_of_each_divided_goal_have_all_of_its_rows():
    tables = results.load(results.path_of("data_parallel"))
    for name, rows in tables.items():
        main = tables[re.sub("-(memory|distance|passes)$", "", name)]
        assert rows.keys() == main.keys(), f"measure all rows of {name} again"


def test_publishing_measures_the_published_rows_without_an_earlier_version(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["goals", "--publish"])
    monkeypatch.setattr(peers, "build_reference", mock.Mock(return_value="python"))
    args = parse_arguments()
    assert args.goals == PUBLISHED
    assert host_goals.reference_python(Bench(omitted=args.omit)) == ""
    assert host_goals.reference_python(Bench()) == "python"


def test_cpu_time_gives_the_rate_of_one_thread(step_seconds):
    step_seconds |= {"hora": 0.1, "hora without TLS": 0.04, "DDP on Gloo": 0.05}
    assert report.allreduce_cpu(Bench().measure(GOALS["T3"]).tables).splitlines()[2:5] == [
        "| hora with TLS | 100 ms | **100.0 ± 0.0% longer** | 4.0 Gbit/s |",
        "| hora without TLS | 40 ms | 20.0 ± 0.0% shorter | 10.0 Gbit/s |",
        "| Gloo | 50 ms | – | 8.0 Gbit/s |",
    ]


def test_only_selected_rows_and_libraries_run_and_each_row_is_saved_at_once(step_seconds):
    bench = Bench(omitted=["Horovod", "DDP on hora"])
    bench.on_record = mock.Mock(side_effect=KeyboardInterrupt)
    with pytest.raises(KeyboardInterrupt):
        bench.measure(GOALS["T1"], "BERT, 6")
    assert list(bench.on_record.call_args.args[0]["step-time"]) == ["Simulated BERT, 6 hosts"]
    started = [call.args[2] for call in step_timing.start_job.call_args_list]
    assert started == ["hora", "DDP on Gloo"]


@pytest.mark.parametrize("name", results.HORA_VARIANTS)
@pytest.mark.parametrize(("earlier", "status"), [(1.0, "holds"), (0.99, "MISSED")])
def test_variant_must_lose_nothing_against_the_earlier_version(step_seconds, name, earlier, status):
    step_seconds[f"earlier {name}"] = earlier
    assert Bench(reference_python="python").measure(GOALS["T9"]).status == status


@pytest.mark.parametrize(
    ("omitted", "earlier"),
    [([], ["earlier hora", "earlier DistributedOptimizer"]), (["earlier hora"], [])],
)
def test_earlier_version_runs_only_the_variants_that_run(step_seconds, omitted, earlier):
    others = [name for name in step_timing.LIBRARIES if "earlier" not in name]
    others = [name for name in others if name not in ("hora", results.OPTIMIZER)]
    Bench(reference_python="python", omitted=others + omitted).measure(GOALS["T9"])
    started = [call.args[2] for call in step_timing.start_job.call_args_list]
    assert started == ["hora", results.OPTIMIZER, *earlier]


@pytest.mark.parametrize(
    ("few_us", "many_us", "status"), [(40, 30, "holds"), (30, 40, "MISSED"), (60, 40, "MISSED")]
)
def test_gradient_may_cost_no_more_than_with_ddp_or_in_a_smaller_model(
    step_seconds, few_us, many_us, status
):
    for count, own_us, optimizer_us in ((400, few_us, 20), (4000, many_us, 10)):
        costs = {"hora": own_us, "DistributedOptimizer": optimizer_us, "DDP on Gloo": 50}
        step_seconds |= {f"{count}, {name}": 1 + count * x / 1e6 for name, x in costs.items()}
    outcome = Bench().measure(GOALS["T12"], "two hosts")
    assert outcome.status == status
    for table in ("gradient-time", "gradient-cpu"):
        assert {case: 1e6 * row.values["hora"] for case, row in outcome.tables[table].items()} == {
            "two hosts, 400 parameters": pytest.approx(few_us),
            "two hosts, 4,000 parameters": pytest.approx(many_us),
            "two hosts, 4,000 minus 400": pytest.approx(many_us - few_us),
        }


def test_tiny_layers_of_a_deep_model_have_gradients_of_ordinary_size():
    workload = models.tiny_layers_workload(max(step_cost_goals.GRADIENT_COUNTS))
    model = workload.make_model()
    inputs, targets = workload.make_batch()
    workload.loss(model(inputs), targets).backward()
    norms = [each.grad.norm() for each in model.parameters()]
    assert len(norms) == 4000 and 0.01 < min(norms) < max(norms) < 100


@pytest.mark.parametrize(("own", "status"), [(1.13, "holds"), (1.15, "MISSED")])
def test_added_time_of_a_transfer_is_relative_to_that_of_ddp(step_seconds, tmp_path, own, status):
    step_seconds |= {"hora": own, "hora without TLS": 1.07, "DDP on Gloo": 1.1}
    step_seconds |= {"earlier hora": 1.2, "earlier hora without TLS": 1.1}
    outcome = Bench(reference_python="python").measure(GOALS["T13"])
    row = saved(tmp_path, outcome)["transfer-time"]["over that of DDP on Gloo"]
    expected = {name: 10 * (x - 1) for name, x in step_seconds.items() if name != "DDP on Gloo"}
    assert outcome.status == status and row.values == pytest.approx(expected)
    assert row.margins == pytest.approx(dict.fromkeys(expected, 0))


@pytest.mark.parametrize(
    ("argument", "message"),
    [("T11:BERT", "Choose from ResNet-18"), ("H3:x", "as a whole"), ("--turns=1", "at least 2")],
)
def test_bad_selection_is_rejected_before_the_first_goal(monkeypatch, capsys, argument, message):
    monkeypatch.setattr(sys, "argv", ["goals", argument])
    with pytest.raises(SystemExit):
        parse_arguments()
    assert message in capsys.readouterr().err


def test_slowed_networks_keep_the_proportion_of_step_and_network():
    slowed = scaling_goals.slowed(Bench(), network_goals.Setup(delay_ms=10, uplink_mbit=300), 2)
    assert slowed == (network_goals.Setup(delay_ms=30, uplink_mbit=100), 6)


def test_compiled_model_is_compared_with_its_compiled_step_without_communication(step_seconds):
    step_seconds |= {"Eager, hora": 1.2, "Eager, DDP on Gloo": 1.2}
    step_seconds["`torch.compile(model)`, no communication"] = 0.8
    outcome = Bench().measure(GOALS["T10"])
    assert outcome.status == "MISSED"
    assert report.step_times(outcome.tables["compiled"]).splitlines()[2:] == [
        "| Eager | 1,000 ms | 1,200 ms | tie (+0.0 ± 0.0%) | **20.0 ± 0.0% longer** |",
        "| … with `data_parallel` |  | 1,000 ms | 16.7 ± 0.0% shorter | tie (+0.0 ± 0.0%) |",
        "| `torch.compile(model)` | 800 ms | 1,000 ms | tie (+0.0 ± 0.0%) | – |",
        '| `torch.compile(model, backend="hora")` | 800 ms | 1,000 ms | tie (+0.0 ± 0.0%) | – |',
    ]


def test_every_network_reaches_the_page(step_seconds, tmp_path):
    step_seconds["hora"] = 3.0
    outcomes = [Bench().measure(GOALS[name]) for name in ("T7", "T8", "T9")]
    page = report.render(saved(tmp_path, *outcomes))[report.PAGE]
    for cells in ("(40 ms) | 2,700 ms", "of 3 ranks | 667 ms", "racks of 4 hosts | 2,500 ms"):
        assert f"{cells} | 3,000 ms |" in page
    assert "| … with `DistributedOptimizer` |  | 1,000 ms |" in page


def counting_job(name, order):
    """Returns a job whose n-th step takes n seconds on its slowest rank, all of them CPU time."""

    def call(function, *_):
        if function is not scaling_steps.run_at:
            return [0.0]
        order.append(name)
        return [scaling_steps.Sample(0, end, 0, end, 0, 0) for end in (0, order.count(name))]

    return mock.Mock(call=call)


def test_repeated_steps_of_a_turn_give_one_mean():
    started = {name: counting_job(name, []) for name in "ab"}
    schedule = step_timing.Schedule(turns=2, warmup_steps=0, repetitions={"b": 3})
    steps = step_timing.time_steps(Bench(), started, schedule)
    assert steps.seconds == {"a": [1, 2], "b": [2, 5]}
    assert steps.thread_cpu_s == {"a": [0.5, 1], "b": [1, 2.5]}


@pytest.mark.parametrize("untimed", [0, 1])
def test_libraries_take_turns_in_every_order_and_only_the_last_step_counts(untimed):
    order = []
    schedule = step_timing.Schedule(turns=40, warmup_steps=2, untimed_steps=untimed)
    steps = step_timing.time_steps(Bench(), {x: counting_job(x, order) for x in "abc"}, schedule)
    assert steps.seconds["b"] == [2 + (1 + untimed) * turn for turn in range(1, 41)]
    timed = order[6 + untimed :: 1 + untimed]
    assert timed == order[6 :: 1 + untimed]
    assert {tuple(timed[x : x + 3]) for x in range(0, 120, 3)} == set(itertools.permutations("abc"))


def test_pages_name_no_goals():
    pages = report.render(results.load(results.path_of("comparisons")))
    del pages[report.DEVELOPMENT_PAGE]
    for page in pages.values():
        assert not re.findall(
            r"\b(?!H200\b)[CGHNT]\d+\b(?!-small)|\b(?:goals?|missed)\b(?!/)", page
        )


def test_published_pages_match_the_saved_results():
    for path, text in report.render(results.load(results.path_of("comparisons"))).items():
        assert path.read_text(encoding="utf-8") == text, "run: python -m benchmarks.goals.report"


def test_page_without_markers_is_rejected():
    with pytest.raises(ValueError, match="the page has no block"):
        report.replace_block("# Title", "results", "table")


@pytest.mark.parametrize("name", GOALS)
def test_goal_that_cannot_run_gives_the_reason(monkeypatch, capsys, name):
    def unavailable(*_):
        raise peers.UnavailableError("not here")

    monkeypatch.setattr(jobs.JobPool, "get", unavailable)
    monkeypatch.setattr(jobs, "unavailable_reason", lambda: "not here")
    monkeypatch.setattr(jobs, "ROOT", Path("/not here"))
    monkeypatch.setattr(peers, "install", unavailable)
    monkeypatch.setattr(peers, "install_horovod", unavailable)
    monkeypatch.setattr(recovery_goals, "run_program", unavailable)
    monkeypatch.setattr(peers, "build_reference", unavailable)
    bench = Bench()
    outcome = bench.measure(GOALS[name])
    assert (outcome.status, outcome.tables, bench.has_failed) == ("incomplete", {}, False)
    assert re.search(
        "incomplete  (not here|build/.* builds it|.* no usable GPU|.* no bfloat16 instructions)",
        capsys.readouterr().out,
    )


def test_goal_reports_each_check_and_continues_after_a_failed_part(capsys):
    def goal(bench):
        with bench.part():
            raise JobError("rank 1 exited")
        bench.at_least("speedup", 3.9, 4)

    bench = Bench()
    assert bench.measure(lambda b: b.at_most("ratio", 1.1, 1.1)).status == "holds"
    assert bench.measure(lambda b: b.at_most("ratio", 1.2, 1.1)).status == "MISSED"
    assert not bench.has_failed
    assert bench.measure(goal).status == "FAILED" and bench.has_failed
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "  FAILED      rank 1 exited",
        "  MISSED      speedup: 3.9× (target ≥ 4×)",
    ]


def test_goals_record_the_tables_of_the_page(monkeypatch):
    monkeypatch.setattr(Bench, "times", lambda _, each, seconds: {x.name: 1.0 for x in each})
    monkeypatch.setattr(cluster_goals, "round_trips", lambda *args: dict.fromkeys(args[-1], 1.0))
    monkeypatch.setattr(jobs.JobPool, "get", lambda *_: mock.Mock(call=lambda *_: [1.0]))
    monkeypatch.setattr(peers, "mpiexec", lambda name: [])
    monkeypatch.setattr(peers, "build_deepspeed", Path)
    monkeypatch.setattr(peers, "install_horovod", Path)
    bench = Bench(reference_python="python")
    recorded = set()
    timing = network_goals.Timing({"hora": 1.0, "Gloo": 1.0}, 0)
    monkeypatch.setattr(network_goals, "time_libraries", lambda *_, **__: timing)
    for name in ("emulated", "all_libraries"):
        monkeypatch.setattr(network_goals, name, mock.MagicMock())
    for name in ("N1", "N2", "N3", "N5", "N7", "H5", "T5"):
        tables = bench.measure(GOALS[name]).tables
        recorded |= {(table, case) for table, rows in tables.items() for case in rows}
    expected = {("switch", "allreduce, CUBIC"), ("racks", "allreduce, alternating, CUBIC")}
    expected |= {(table, "broadcast, 8 hosts, CUBIC") for table in ("distant", "after-pause")}
    expected |= {("two-hosts", "25 MB, unlimited link, TLS"), ("one-host", "allreduce, 4 B")}
    expected |= {("steps", "DDP, 28 MB MLP"), ("inference", "SmolLM2-135M-Instruct, one token")}
    assert expected <= recorded


@pytest.mark.parametrize(("slowdown", "status"), [(1.004, "holds"), (1.0101, "MISSED")])
def test_gpu_step_may_take_one_percent_longer(monkeypatch, slowdown, status):
    monkeypatch.setattr(Bench, "times", lambda *_, seconds: {"hora": slowdown, "PyTorch": 1.0})
    assert Bench(is_quick=True).measure(GOALS["G4"]).status == status


@pytest.mark.parametrize(("speed", "status"), [(3400, "holds"), (3100, "MISSED")])
def test_gpu_packing_must_reach_most_of_the_copy_bandwidth(monkeypatch, speed, status):
    lines = ['{"gpu": "Chip"}', '{"method": "one large copy", "GB/s": 4000}']
    lines += [f'{{"method": "pack and unpack", "GB/s": {speed}}}']
    monkeypatch.setattr(gpu_goals, "built_program", lambda *_: "pack_bench")
    monkeypatch.setattr(gpu_goals, "run_program", lambda _: "\n".join(lines))
    assert Bench().measure(GOALS["G1"]).status == status


def test_gpu_model_has_the_shape_of_resnet50():
    with torch.device("meta"):
        sizes = [parameter.numel() for parameter in resnet50().parameters()]
    assert (len(sizes), sum(sizes)) == (161, 25_557_032)


def test_models_of_the_scaling_goals_have_their_real_sizes():
    sizes = [sum(map(sum, each.layers)) for each in scaling_goals.emulated_gradients()]
    with torch.device("meta"):
        sizes.append(sum(each.numel() for each in models.resnet18().parameters()))
    assert sizes == [25_557_032, 109_482_240, 11_689_512]


def test_efficiency_is_relative_to_the_step_of_the_same_pytorch(step_seconds):
    step_seconds |= {"DDP on Gloo": 1.8, "no communication": 0.9}
    step_seconds |= {"Horovod": 0.8, "Horovod, no communication": 0.6}
    omitted = [*results.HORA_VARIANTS[1:], *scaling_goals.TWO_HOST_VARIANTS]
    outcome = Bench(omitted=omitted).measure(GOALS["T2"])
    (row,) = outcome.tables["efficiency"].values()
    assert row.values == pytest.approx(
        {"hora": 90, "DDP on hora": 90, "DDP on Gloo": 50, "Horovod": 75}
    )
    cells = "| 900 ms (600 ms) | 1,000 ms | 44.4 ± 0.0% shorter | **25.0 ± 0.0% longer** |"
    assert cells in report.step_times(outcome.tables["step-time"])
    assert outcome.status == "holds"


def test_emulated_step_that_does_not_average_gradients_fails_its_check(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
    gradients = scaling_steps.Gradients("model", [[768 * 32], [8]], 1, True)
    scaling_steps.prepare_emulated(gradients, 0, warmup_steps=1)
    scaling_steps.checksum()
    monkeypatch.setattr(worker, "size", 2)
    scaling_steps.prepare_emulated(gradients, 0, warmup_steps=1)
    with pytest.raises(AssertionError, match="average of the gradients has a relative error"):
        scaling_steps.checksum()


def test_emulated_gradients_are_normal_values_except_in_the_unused_rows_of_an_embedding():
    gradients = scaling_steps.Gradients("model", [[768 * 32], [4096]], 1, True)
    model = scaling_steps._SleepingModel(gradients, 0)
    model(torch.zeros(1, requires_grad=True)).sum().backward()
    embedding, dense = (parameter.grad for parameter in model.parameters())
    assert embedding.view(32, 768).any(1).nonzero().flatten().tolist() == [0, 16]
    assert len(dense.unique()) > 4000 and dense.std().item() == pytest.approx(1, abs=0.05)


def test_suspended_ranks_run_only_during_calls():
    ranks = jobs.SuspendedRanks()
    near, far = multiprocessing.Pipe()
    ranks.connections.append(near)
    code = "from benchmarks.cluster.ranks import *; serve(Connection(0))"
    with far, subprocess.Popen([sys.executable, "-c", code], stdin=far, cwd=results.ROOT) as rank:
        try:
            for _ in range(2):
                assert ranks.call(os.getpid) == [rank.pid]
                wait_until(lambda: psutil.Process(rank.pid).status() == "stopped", "the stop")
            ranks.disconnect()
            assert rank.wait(30) == 0
        finally:
            rank.kill()


class FakeJobs:
    """Two ranks on which variant ``index`` takes ``seconds[index]``; one is twice as fast."""

    def __init__(self):
        self.seconds = []
        self.turns = []
        self.connections = [None, None]

    def get(self, spec):
        return self

    def call(self, function, *args):
        if function is worker.prepare:
            self.seconds.append(args[1])
            return [len(self.seconds) - 1] * 2
        if function is worker.time_calls:
            self.turns.append(args[0])
            return [self.seconds[args[0]] / 2, self.seconds[args[0]]]
        return []


def test_times_are_interleaved_and_use_the_slowest_rank_and_the_fastest_variant_of_a_name():
    bench = Bench()
    bench.jobs = FakeJobs()
    variants = [Variant(name, id, (s,)) for name, s in (("hora", 0.2), ("MPI", 0.6), ("MPI", 0.8))]
    assert bench.times(variants, seconds=0) == {"hora": 0.2, "MPI": 0.6}
    assert bench.jobs.turns[3:9] == [0, 1, 2, 2, 1, 0]


def test_delayed_call_is_repeated_until_two_times_agree():
    times = iter([9.0, 2.0, 3.0, 3.1, 1.0])

    def call(function, *_):  # the second rank starts late and ends first
        return [(0.0, 1 + next(times)), (1.0, 1.5)] if function is cluster_calls.run_at else []

    assert cluster_goals.time_call(mock.Mock(call=call, connections=[]), "name", 5) == 2.0


def test_allreduce_that_does_nothing_fails_its_check(monkeypatch):
    monkeypatch.setattr(worker, "size", 2)
    tensor = torch.zeros(4)
    with pytest.raises(AssertionError, match="allreduce of 16 bytes returned a wrong result"):
        collectives.checked("allreduce", lambda: None, tensor, tensor)


@pytest.mark.parametrize("op", ["allreduce", "broadcast", "allgather", "reducescatter", "alltoall"])
def test_timed_collectives_send_finite_random_values(monkeypatch, op):
    monkeypatch.setattr(worker, "size", 8)
    monkeypatch.setattr(worker, "prepared", [])
    monkeypatch.setattr(collectives, "check", lambda *_: None)
    source, output = collectives.buffers(op, 1024)
    inputs = []

    def call():
        inputs.append(source.clone())
        output.mul_(8 if op == "allreduce" else 1)

    worker.time_calls(worker.prepare(collectives.checked, op, call, source, output), 200)
    assert len(inputs) == 1 + 41 + 200  # the check, the warmup and the timed calls
    assert all(each.isfinite().all() and len(each.unique()) == len(each) for each in inputs)


def test_time_of_a_call_excludes_the_reset_of_its_input(monkeypatch):
    durations = []
    monkeypatch.setattr(worker, "time", mock.Mock(perf_counter=lambda: sum(durations)))
    call = worker.InPlaceCall(lambda: durations.append(2), lambda: durations.append(1000))
    monkeypatch.setattr(worker, "prepared", [call])
    assert worker.time_calls(0, 100) == 2 and durations.count(1000) == 4


def test_gradients_of_the_codec_benchmark_have_no_rows_of_zeros(monkeypatch):
    optimizers = []
    monkeypatch.setattr(
        calls.hvd, "DistributedOptimizer", lambda x, *_, **__: optimizers.append(x) or x
    )
    torch.manual_seed(0)
    calls.training_step("uncompressed")()
    assert all(each.grad.any(-1).all() for each in optimizers[0].param_groups[0]["params"])


def test_step_that_does_not_average_gradients_fails_its_check():
    model = training_steps.new_model(models.DIGITS)
    step = training_steps.make_step(models.DIGITS, model, models.SGD(model.parameters()))
    with pytest.raises(AssertionError, match="differs from that of one process"):
        training_steps.checked(step, models.DIGITS, model, ranks=[0, 1])


def test_cores_are_divided_between_hosts(monkeypatch):
    monkeypatch.setattr(network.os, "sched_getaffinity", lambda pid: {0, 1, 2, 3})
    assert [network.Network(2).cores(name) for name in ("h1", "h2")] == [[0, 2], [1, 3]]
    assert network.Network(5).cores("h5") == [0, 1, 2, 3]
