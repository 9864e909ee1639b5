"""Short runs of ``hora bench`` and of the goals of ``make bench`` on real ranks."""

from __future__ import annotations

import dataclasses
import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import psutil
import pytest
from support.package import manual

pytest.importorskip("torch")

from benchmarks.algorithms import learning_curves
from benchmarks.cluster.network import Network, unavailable_reason
from benchmarks.cluster.ranks import fork_ranks
from benchmarks.goals import collectives, jobs, models, peers, training_steps
from benchmarks.goals import parallel_loader_goals as loading
from benchmarks.goals.algorithm_goals import two_hosts
from benchmarks.goals.gpu_step_goals import steps_between_hosts
from benchmarks.goals.many_core_goals import CASES, EIGHT_CORES, STEP, hosts_with_many_cores
from benchmarks.goals.measure import Bench, Variant
from benchmarks.goals.packing_goals import packed_gradients
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    DDP_ON_HORA,
    DDP_ON_NCCL,
    DIVIDED,
    EARLIER,
    GLOO_BF16,
    LOADERS,
    LOSS_INSIDE,
    NCCL_BF16,
    NO_COMMUNICATION,
    PARALLEL,
    PARALLEL_DIVIDED,
    WITHOUT_TLS,
    WRAPPED,
)
from benchmarks.goals.scaling_goals import compared, scaling_on_switch

TIMEOUT_S = 300
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]
ROOT = Path(__file__).resolve().parents[4]
GOALS = [sys.executable, "-m", "benchmarks.goals"]
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1"}
# The commands from the documentation. The tests append arguments that shorten the runs.
COMMANDS = [shlex.split(line) for lines in manual.commands("benchmark").values() for line in lines]
HORA_ARGS = [args[2:] for args in COMMANDS if args[0] == "hora"]


@pytest.mark.parametrize("args", HORA_ARGS, ids=" ".join)
def test_bench_reports_times_and_correct_results(tmp_path, args):
    target = tmp_path / "figures.jsonl"
    short_run = ["-np", "2", "-b", "8", "-e", "8K", "-f", "1024", "-n", "2"]
    result = subprocess.run(
        [sys.executable, "-m", "hora.cli", "bench", *args, *short_run, "--json", str(target)],
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    records = [json.loads(line) for line in target.read_text().splitlines()]
    libraries = {"hora", "gloo"} if "gloo" in args else {"hora"}
    assert len(records) == (5 if "all" in args else 1) * 2 * len(libraries)  # two sizes
    assert {record["library"] for record in records} == libraries
    timings = [r[form] for r in records for form in ("in_place", "out_of_place") if form in r]
    assert all(f["wrong"] == 0 and f["time_us"] > 0 for f in timings)
    assert "# Out of bounds values : 0 OK" in result.stdout


def test_bench_rejects_an_unwritable_json_file_before_it_measures(tmp_path):
    target = tmp_path / "missing" / "figures.jsonl"
    command = [sys.executable, "-m", "hora.cli", "bench", "-np", "1", "-e", "8", "--json", target]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (result.returncode, result.stdout) == (2, "")
    assert f"--json {target}: No such file or directory" in result.stderr


def test_interrupted_run_keeps_finished_goals_and_stops_all_ranks(tmp_path):
    target = tmp_path / "comparisons.json"
    earlier = {"case": {"values": {"hora": 1.0}, "unit": "s", "run": "earlier"}}
    target.write_text(json.dumps({"steps": earlier}))
    command = [*GOALS, "H3", "H3", "H1", "--quick", "--output", str(target)]
    command = ["env", "--default-signal=INT", *command]  # a shell's background job ignores SIGINT
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as run:
        try:
            assert any(line.startswith(("H3 holds", "H3 MISSED")) for line in run.stdout)
            assert any("speedup" in line for line in run.stdout)  # the next job is running
            children = psutil.Process(run.pid).children(recursive=True)
            run.send_signal(signal.SIGINT)
            assert run.wait(timeout=60) == 130
        finally:
            run.kill()
    assert len(children) >= 3  # the launcher and two ranks
    assert not psutil.wait_procs(children, timeout=10)[1]
    saved = json.loads(target.read_text())
    assert saved["steps"] == earlier and len(saved["small-calls"]) == 5
    assert all(min(row["values"].values()) > 0 for row in saved["small-calls"].values())


def test_timed_calls_pass_their_checks_and_a_failure_is_reported(capfd):
    clipped = dataclasses.replace(models.DIGITS, max_norm=0.01)
    calls = [(training_steps.wrapped_step, clipped, is_sharded) for is_sharded in (False, True)]
    calls += [(training_steps.distributed_optimizer_step, models.DIGITS)]
    calls += [(training_steps.torch_step, models.DIGITS, x, "hora") for x in ("DDP", "FSDP2")]
    calls += [(training_steps.one_process_step, models.DIGITS)]
    calls += [(collectives.hvd_collective, op, 64) for op in ("allreduce", "alltoall")]
    variants = [Variant("call", function, tuple(args)) for function, *args in calls]

    def goal(bench):
        assert bench.times(variants, seconds=0)["call"] > 0
        bench.times([Variant("invalid", collectives.hvd_collective, ("sort", 64))], seconds=0)

    assert Bench(is_quick=True).measure(goal).status == "FAILED"
    assert "FAILED      KeyError on rank" in capfd.readouterr().out


def test_scaling_goal_measures_each_library_that_needs_no_installation(monkeypatch):
    if reason := unavailable_reason():
        pytest.skip(reason)
    monkeypatch.setattr(jobs, "launch_horovod", mock.Mock(side_effect=peers.UnavailableError))
    with Bench(is_quick=True, reference_python=sys.executable) as bench:
        tables = bench.measure(scaling_on_switch, "ResNet-50").tables
    (traffic,) = (row.values for row in tables["step-traffic"].values())
    assert not bench.has_failed
    assert traffic.keys() == {*compared(bench), *EARLIER.values()} - {"Horovod"}
    # A rank sends 1.5 times the gradients' 0.8 MB. Packing saves less than a fifth of that.
    assert all(0.96 < each < 2 for each in traffic.values())


def test_packing_goal_measures_weighted_steps_and_the_hook_of_ddp():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Bench(is_quick=True, omitted=["Horovod"]) as bench:
        outcome = bench.measure(packed_gradients, "unequal parts")
    assert not outcome.states & {"FAILED", "incomplete"}
    (sent,) = (row.values for row in outcome.tables["packed-bytes"].values())
    assert sent.keys() == {"hora", DIVIDED, DDP_ON_HORA, DDP_ON_GLOO, GLOO_BF16}
    assert sent[GLOO_BF16] / sent[DDP_ON_GLOO] == pytest.approx(0.5, abs=0.1)


@pytest.mark.slow
def test_gpu_step_goal_measures_the_bytes_of_each_variant():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Bench(is_quick=True) as bench:
        outcome = bench.measure(steps_between_hosts, "ResNet-50, 10 Gbit/s")
    assert not outcome.states & {"FAILED", "incomplete"}
    (sent,) = (row.values for row in outcome.tables["gpu-links-bytes"].values())
    assert sent[DDP_ON_NCCL] == pytest.approx(102, abs=6)  # 25.6 million parameters
    assert sent[NCCL_BF16] / sent[DDP_ON_NCCL] == pytest.approx(0.5, abs=0.05)
    assert all(10 < sent[name] < sent[DDP_ON_NCCL] for name in (WRAPPED, LOSS_INSIDE, DDP_ON_HORA))


def test_learning_curve_counts_the_bytes_of_a_training_that_learns():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with jobs.JobPool() as pool:
        job = pool.get(dataclasses.replace(two_hosts(1000), servers=2))
        assert job.call(learning_curves.compute_seconds)[0] > 0
        last = job.call(learning_curves.learning_curve, "synchronous", 0)[0][-1]
    # In each step, a host's two ranks push half of their 0.34 MB of gradients to the other host,
    # and its server returns as much. Zeros and packing reduce that.
    assert 0.5 < last["megabytes"] / (2 * 0.34 * last["steps"]) < 1.1
    assert last["accuracy"] > 0.85


def test_loading_goal_shows_that_divided_fields_are_not_sent():
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Bench(is_quick=True) as bench:
        outcome = bench.measure(loading.loading_on_two_hosts, "inside the call, 10")
    assert outcome.status == "holds"
    (sent,) = (row.values for row in outcome.tables["loader-bytes"].values())
    assert tuple(sent) == LOADERS
    assert sent[PARALLEL] - sent[PARALLEL_DIVIDED] > 0.003  # a rank's part has 10 KB


@pytest.mark.parametrize(
    ("goal", "row", "tables"),
    [
        (loading.loading_on_one_host, "Classification, 2", {"loader-cpu", "loader-memory"}),
        (loading.time_added_to_small_batches, "Tensors", {"loader-small"}),
        (loading.loading_on_simulated_ranks, "", {"loader-simulated"}),
    ],
    ids=["L1", "L3", "L4"],
)
def test_loading_goal_measures_each_column(goal, row, tables):
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Bench(is_quick=True) as bench:
        outcome = bench.measure(goal, row)
    assert not outcome.states & {"FAILED", "incomplete"}
    assert outcome.tables.keys() == tables
    rows = [row.values for each in outcome.tables.values() for row in each.values()]
    assert all(len(each) == 4 and min(each.values()) > 0 for each in rows)


def test_many_core_goal_measures_each_case_and_profiles_the_threads(capfd):
    if reason := unavailable_reason():
        pytest.skip(reason)
    with Bench(is_quick=True, omitted=["Horovod"], prints_profiles=True) as bench:
        outcome = bench.measure(hosts_with_many_cores, "2 hosts, 8 cores")
    assert not outcome.states & {"FAILED", "incomplete"}
    libraries = {"hora", WITHOUT_TLS, DDP_ON_GLOO}
    for case in CASES:
        cpu = outcome.tables["many-cores-cpu"][EIGHT_CORES.row(case)].values
        baseline = {NO_COMMUNICATION} if case == STEP else set()
        assert cpu.keys() == libraries | baseline and min(cpu.values()) > 0
    output = capfd.readouterr().out
    assert output.count(", time over ") == len(CASES)
    assert output.count(" main ") == len(CASES) * len(libraries) + 1


@pytest.mark.parametrize("variables", [(), jobs.KEEP_FREED_MEMORY], ids=["default", "kept"])
def test_forked_ranks_follow_the_variables_that_keep_freed_memory(variables):
    if reason := unavailable_reason():
        pytest.skip(reason)
    # By default, glibc maps each block of this size anew.
    allocate = "bytearray(64 << 20)[0]"
    faults = "__import__('resource').getrusage(0).ru_minflt"
    with Network(1) as network, fork_ranks(network, [1], dict(variables)) as job:
        _, before, _, after = (job.call(eval, x)[0] for x in (allocate, faults) * 2)
    assert (after - before < 16) == bool(variables), after - before


def test_cluster_goals_run_on_a_few_hosts():
    if reason := unavailable_reason():
        pytest.skip(reason)
    command = [*GOALS, "C2", "C7", "N2", "N5", "T12:one host", "T13", "T17:two hosts", "--quick"]
    result = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert result.returncode == 0 and "incomplete" not in result.stdout, result.stdout
