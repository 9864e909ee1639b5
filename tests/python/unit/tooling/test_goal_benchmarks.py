"""benchmarks/goals: the checks, the timing method and the published pages. No job is started."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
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
    jobs,
    models,
    network_goals,
    peers,
    plot,
    recovery_goals,
    report,
    results,
    scaling_goals,
    scaling_steps,
    training_steps,
    worker,
)
from benchmarks.goals.__main__ import GOALS
from benchmarks.goals.measure import Bench, Variant
from benchmarks.goals.results import Row, format_size
from benchmarks.gpu.resnet import resnet50

RUN = "2026-01-02 at commit `{}`, on 2 cores (Chip) with PyTorch 2.13.0 and Python 3.11.7"


def test_sizes_use_the_unit_that_is_exact():
    sizes = [format_size(size) for size in (4, 8192, 12_000, 1_500_000, 64 << 20)]
    assert sizes == ["4 B", "8 KiB", "12 KB", "1.5 MB", "64 MiB"]


def test_pages_show_wins_losses_and_runs_but_no_empty_tables(tmp_path):
    path = tmp_path / "comparisons.json"
    win = Row({"hora": 2e-6, "Gloo": 9e-3, "MPI": 8e-6})
    loss = Row({"hora": 2e-3, "MPI": 1e-3})
    one_host = {"allreduce, 4 B": win, "broadcast, 1 MiB": win}
    results.save(path, {"one-host": one_host}, RUN.format("abc1234"))
    later = {"one-host": {"broadcast, 1 MiB": loss}}
    later["switch"] = {"sum, CUBIC": win, "sum, BBR": win, "gather, BBR": loss}
    steps = {"hora": 3.0, "AllReduce": 4.0, "no communication": 2.0, "Gloo": 6.0}
    steps["One process"] = 1.0
    later["steps"] = {"`ShardedUpdate`, MLP": Row(steps)}
    results.save(path, later, RUN.format("def5678"))
    page = "".join(report.render(results.load(path)).values())
    assert "| allreduce, 4 B | 2 µs | 9 ms | 8 µs | 4.0× MPI |\n" in page
    assert "| broadcast, 1 MiB | 2 ms | – | 1 ms | **0.50× MPI** |\n" in page
    assert "| MLP | 0.75× | 1.50× |" in page
    assert "| `ShardedUpdate`, MLP | 3,000 ms | 6,000 ms | 1,000 ms | 2.0× Gloo |" in page
    assert "| sum |" in page and "| gather, BBR |" in page and "| sum, BBR |" not in page
    assert f"- {RUN.partition(', on ')[2]}\n" in page and "abc1234" not in page
    assert "| Generation |" not in page
    plot.draw(results.load(path), tmp_path / "plot.svg")
    assert all(x in (tmp_path / "plot.svg").read_text() for x in (">broadcast, 1 MiB<", ">MPI<"))


def test_pages_show_horovod_beside_hora():
    times = {"hora": 1.0, "Horovod": 2.5}
    tables = {"one-host": {"allreduce, 1 MiB": Row(times | {"Gloo": 3.0})}}
    tables["efficiency"] = {"BERT": Row({"hora": 96.04, "Horovod": 84, "DDP on Gloo": 85}, "%")}
    tables["horovod-script"] = {
        "step": Row(times),
        "no communication": Row(dict.fromkeys(times, 0.5)),
    }
    page = "".join(report.render(tables).values())
    assert "| allreduce, 1 MiB | 1,000 ms | 3,000 ms | 2,500 ms | 2.5× Horovod |" in page
    assert "| BERT | 96% | – | 84% | 85% | – |" in page
    assert "| hora | 1.00 s | 0.50 s |\n| Horovod | 2.50 s | 0.50 s |" in page


def test_chart_and_summary_show_the_same_figures(tmp_path):
    percent = Row({"hora": 96, "Horovod": 80, "DDP on Gloo": 64}, "%")
    tables = {"efficiency": dict.fromkeys(plot.CHART_NETWORKS, percent)}
    tables["restarts"] = {plot.RESTART_CASE: Row({"hora": 1.5, "torchrun": 7.5})}
    plot.draw_chart(tables, tmp_path / "chart.svg")
    chart = (tmp_path / "chart.svg").read_text()
    assert all(f">{label}<" in chart for label in ("4 %", "20 %", "36 %", "1.5 s", "7.5 s"))
    readme = report.render(tables)[report.README]
    assert "5.0 times as fast as torchrun" in readme
    assert "1.50 times as fast as with DDP" in readme
    assert "1.20 times as fast as with Horovod" in readme


def test_saved_figures_support_the_conclusion_of_the_readme():
    rows = results.load(results.path_of("comparisons"))["efficiency"]
    for case in plot.CHART_NETWORKS:
        assert max(plot.CHART_LIBRARIES, key=rows[case].values.get) == "hora"


def test_method_names_the_rows_of_another_machine():
    common, rare = (Row({}, run=f"today, on {machine}") for machine in ("one chip", "another chip"))
    tables = {"mixed": {"a": common, "b": common, "c": common, "d": rare}, "rare": {"e": rare}}
    assert report.runs(tables).endswith("- one chip\n- another chip: d; the table *rare*")


def test_slowed_networks_keep_the_proportion_of_step_and_network(monkeypatch):
    for name in ("emulated", "training_jobs", "time_emulated"):
        monkeypatch.setattr(scaling_goals, name, mock.MagicMock())
    setup = network_goals.Setup(delay_ms=10, uplink_mbit=300)
    scaling_goals.slowed_efficiency(Bench(), setup, mock.Mock(), step_s=2)
    assert scaling_goals.emulated.call_args.args[1] == network_goals.Setup(
        delay_ms=30, uplink_mbit=100
    )
    assert scaling_goals.time_emulated.call_args.args[3] == 6


def test_compiled_model_is_compared_with_its_compiled_step_without_communication(monkeypatch):
    def time_steps(_, started, rounds):
        local = {name: 1.0 if name.startswith("Eager") else 0.8 for name in started}
        extra = {name: 0 if name.endswith("no communication") else 0.2 for name in started}
        return {name: scaling_goals.Step(local[name] + extra[name], 0, 0) for name in started}

    monkeypatch.setattr(scaling_goals, "time_steps", time_steps)
    for name in ("jobs", "Network", "forked_job"):
        monkeypatch.setattr(scaling_goals, name, mock.MagicMock())
    outcome = Bench().measure(GOALS["T10"])
    assert outcome.status == "MISSED"
    assert report.compiled(outcome.tables).splitlines()[2:] == [
        "| Eager | 1.20 s (83%) | 1.20 s (83%) | 1.00 s |",
        "| `torch.compile(model)` | 1.00 s (80%) | 1.00 s (80%) | 0.80 s |",
        '| `torch.compile(model, backend="hora")` | 1.00 s (80%) | – | 0.80 s |',
    ]


def test_every_network_and_the_tied_embeddings_reach_the_page(monkeypatch, tmp_path):
    percent = {"hora": 96, "Horovod": 61, "DDP on Gloo": 78, "DDP on hora": 87}
    runs = {"hora": {"seconds": 12.3, "loss": 3.0}, "Gloo": {"seconds": 24.6, "loss": 3.0}}
    monkeypatch.setattr(scaling_goals, "emulated_efficiency", lambda *_, **__: percent)
    monkeypatch.setattr(network_goals, "fine_tune", lambda network, name, arguments: runs[name])
    monkeypatch.setattr(network_goals, "emulated", lambda *_: contextlib.nullcontext())
    for name in ("require_hosts", "download_model"):
        monkeypatch.setattr(network_goals, name, mock.Mock())
    path = tmp_path / "comparisons.json"
    for name in ("T7", "T8", "T9", "N8"):
        results.save(path, Bench().measure(GOALS[name]).tables, RUN.format("abc1234"))
    page = report.render(results.load(path))[report.PAGE]
    for hosts in ("6 distant hosts (40 ms)", "2 hosts of 3 ranks", "2 racks of 4 hosts"):
        assert f"{hosts} | 96% | – | 61% | 78% | 87% |" in page
    assert "| Racks | 12,300 ms | 24,600 ms | 2.0× Gloo |" in page
    runs["hora"]["loss"] = 3.1
    assert Bench().measure(GOALS["N8"]).status == "FAILED"


@pytest.mark.parametrize("is_distant", [False, True])
def test_libraries_take_turns_except_on_distant_hosts(monkeypatch, is_distant):
    started = {name: mock.Mock(**{"call.return_value": [0.0]}) for name in ("hora", "Horovod")}
    time_step = mock.Mock(return_value=scaling_goals.Step(1, 1, 1))
    monkeypatch.setattr(scaling_goals, "time_step", time_step)
    scaling_goals.time_steps(Bench(), started, rounds=3, is_distant=is_distant)
    is_second_job = [call.args[0] is started["Horovod"] for call in time_step.call_args_list]
    assert 2 * sum(is_second_job) == len(is_second_job) > 6
    assert (is_second_job == sorted(is_second_job)) == is_distant


def test_pages_name_no_goals():
    for page in report.render(results.load(results.path_of("comparisons"))).values():
        assert not re.findall(r"\b[CGHNT]\d+\b|\b(?:goals?|missed)\b(?!/)", page)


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
        "incomplete  (not here|build/.* builds it|.* no usable GPU)", capsys.readouterr().out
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
    assert len(cluster_calls.COMPARED_CALLS) == 17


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


def test_efficiency_is_relative_to_the_step_of_the_same_pytorch(monkeypatch):
    seconds = {"hora": 1.0, "DDP on hora": 1.0, "DDP on Gloo": 1.8, "no communication": 0.9}
    seconds |= {"Horovod": 4.0, "Horovod, no communication": 3.0}
    steps = {name: scaling_goals.Step(each, 0, 0) for name, each in seconds.items()}
    monkeypatch.setattr(scaling_goals, "time_steps", lambda *_, **__: steps)
    for name in ("jobs", "Network", "training_jobs"):
        monkeypatch.setattr(scaling_goals, name, mock.MagicMock())
    outcome = Bench().measure(GOALS["T2"])
    (row,) = outcome.tables["efficiency"].values()
    assert row.values == {"hora": 90, "DDP on hora": 90, "DDP on Gloo": 50, "Horovod": 75}
    assert outcome.status == "holds"


def test_emulated_step_that_does_not_average_gradients_fails_its_check(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
    scaling_steps.prepare_emulated(scaling_steps.Gradients("model", [[768 * 32], [8]], 1, True), 0)
    scaling_steps._steps[0]()
    assert scaling_steps.checksum() == 1
    monkeypatch.setattr(worker, "size", 2)
    with pytest.raises(AssertionError, match="parameter 0 is not the average"):
        scaling_steps.checksum()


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
def test_timed_collectives_send_no_zeros(monkeypatch, op):
    monkeypatch.setattr(worker, "size", 2)
    monkeypatch.setattr(collectives, "check", lambda *_: None)
    source, output = collectives.buffers(op, 256)
    inputs = []

    def call():
        inputs.append(source.clone())
        output.add_(output)

    timed = collectives.checked(op, call, source, output)
    for _ in range(200):
        timed()
    assert torch.stack(inputs).all()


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
