"""Elastic jobs: failed ranks are replaced, and no sample is lost or counted twice."""

from __future__ import annotations

import json
import os
import sys
from types import SimpleNamespace

import hora
import pytest
from hora import elastic, runtime
from support.jobs import bare, launched
from support.jobs.bare import BARE
from support.jobs.fork_server import forked_python
from support.recovery import checksum_job

pytestmark = [pytest.mark.extended, pytest.mark.allow_stderr(*checksum_job.EXPECTED_STDERR)]

DEADLINE_S = 300


def run_job(*argv: str, **options) -> launched.JobResult:
    return launched.run("--no-prefix", *argv, timeout_s=DEADLINE_S, check=False, **options)


@pytest.mark.parametrize(
    "faults",
    [
        {"0 5": "kill"},
        {"1 5": "segv"},
        {"2 5": "raise"},
        {"1 5": "limit"},
        {"1 starts": "kill"},
        {"0 0": "exit"},
        {"0 5": "kill", "2 5": "raise"},
        {"1 5": "kill", "2 regroups": "kill"},
        {"1 5": "kill", "1 again": "exit"},
        {"0 5": "stop"},
        {"1 5": "kill", "2 restores": "hang"},
    ],
    ids=str,
)
def test_every_sample_counts_once_despite_failures(tmp_path, faults):
    limits = ("--start-timeout", "4", "--heartbeat", "0.5")
    code, out, err = run_job(
        "-np", "3", "--min-np", "1", *limits, *checksum_job.program(tmp_path, 3, faults)
    )
    assert code == 0, err
    checksum_job.check(out, [0, 1, 2], 3)


@pytest.mark.parametrize(
    ("min_size", "faults"),
    [
        ("2", {"1 5": "sys.exit(0)"}),
        ("1", {"0 5": "os._exit(0)"}),
        ("2", {"1 5": "kill", "1 again": "sys.exit(0)"}),
    ],
    ids=str,
)
def test_rank_that_exits_with_status_0_is_replaced(tmp_path, min_size, faults):
    argv = checksum_job.program(tmp_path, 2, faults)
    code, out, err = run_job("-np", "2", "--min-np", min_size, *argv)
    assert code == 0, err
    checksum_job.check(out, [0, 1], 2)
    assert err.count("exited with code 0 while the other ranks train") == 1


_ENDING = f"""{BARE}
import os, types
from hora.elastic import run
print("starts", flush=True)
@run
def train(_):
    if os.environ["RANK"] in sys.argv[1:]:
        sys.exit(0)
    hvd.allreduce_(ones(1), "x")
train(types.SimpleNamespace(sync=int, restore=int, on_reset=int))
"""


def test_rank_that_always_exits_with_status_0_fails_the_job():
    code, out, err = run_job("-np=2", "--min-np=2", sys.executable, "-c", _ENDING, "1")
    assert (code, out) == (1, "starts\n" * 4), err
    assert "too few ranks are left for --min-np after the exit of rank 1" in err
    assert err.count("rank 1 is no longer replaced") == 1


def test_replacement_of_only_rank_reads_its_checkpoint_memory():
    text = f"""{BARE}
import os, signal
hvd.init()
memory = int(os.environ["HORA_MEMORY_FD"].split(",")[0])
if os.pread(memory, 5, 0) != b"state":
    os.pwrite(memory, b"state", 0)
    os.kill(os.getpid(), signal.SIGKILL)
print("resumed")
"""
    code, out, err = run_job("-np", "1", "--min-np", "1", sys.executable, "-c", text)
    assert (code, out) == (0, "resumed\n"), err


def test_ranks_resume_from_commits_after_launcher_is_killed(tmp_path):
    text = f"""{BARE}
import os, signal, sys, time
from pathlib import Path
hvd.init()
memory = int(os.environ["HORA_MEMORY_FD"].split(",")[0])
committed = os.pread(memory, 9, 0)
os.pwrite(memory, b"state " + os.environ["RANK"].encode(), 0)
print(committed.decode() or "begins", flush=True)
hvd.allreduce_(ones(1), "all have written")
if not committed:
    log = Path(sys.argv[1], f"rank.{{hvd.rank()}}", "stdout")
    while not log.read_text().endswith("\\n"):  # print writes the newline separately
        time.sleep(0.01)
    hvd.allreduce_(ones(1), "all have read")
    if hvd.rank() == 0:
        os.kill(os.getppid(), signal.SIGKILL)
    time.sleep(100)
"""
    logs = tmp_path / "logs"
    options = ("-np", "2", "--min-np", "1", "--output-dir", str(logs))
    code, _, err = run_job(*options, sys.executable, "-c", text, str(logs))
    assert code == 0, err
    assert "hora: restarting the ranks from their last commit" in err
    for rank in (0, 1):
        assert (logs / f"rank.{rank}" / "stdout").read_text() == f"begins\nstate {rank}\n"


@pytest.mark.basic
@pytest.mark.torch_independent
def test_init_survives_rank_killed_before_init(tmp_path):
    text = f"""{BARE}
from support.recovery import checksum_job
checksum_job.Plan(sys.argv[1], {{"1 starts": "kill"}}).once("starts")
hvd.init()
print(hvd.allreduce_(ones(1), "x").tolist())
"""
    code, out, err = run_job("-np", "2", "--min-np", "2", sys.executable, "-c", text, str(tmp_path))
    assert (code, out) == (0, "[2.0]\n[2.0]\n"), err


_POISONED = """
import hora.torch as hvd, torch
hvd.init(process_sets=[first := hvd.ProcessSet([0])])
second = hvd.add_process_set([1])
@hvd.elastic.run
def train(state):
    hvd.allreduce(torch.ones(1), process_set=second if hvd.rank() else first)
    for _ in range(3):
        state.check_host_updates()
    if hvd.rank() == 1:
        print("a bad sample", flush=True)
        raise ValueError
    state.commit()
train(hvd.elastic.TorchState())
"""


@pytest.mark.cpu_bound
def test_process_sets_survive_recovery_and_retries_without_commit_are_limited():
    command = (sys.executable, "-c", _POISONED)
    code, out, err = run_job("-np", "2", "--min-np", "2", *command, python=forked_python())
    assert (code, out) == (1, "a bad sample\n" * 3), err


_BUSY_SURVIVORS = """
import os, sys, hora.torch as hvd, torch, torch.distributed as dist
dist.init_process_group("hora")
hvd.init()
pair, value = hvd.add_process_set([0, 1]), torch.ones(1)
@hvd.elastic.run
def train(state):
    if os.path.exists(sys.argv[2]):
        return print("recovered", flush=True)
    dist.barrier()
    if hvd.rank() == 2:
        os.mkdir(sys.argv[2])
        os.kill(os.getpid(), 9)
    while True:
        if sys.argv[1] == "process set":
            hvd.allreduce(value, process_set=pair)
        else:
            (dist.recv if hvd.rank() else dist.send)(value, 1 - hvd.rank())
train(hvd.elastic.TorchState())
"""


@pytest.mark.cpu_bound
@pytest.mark.parametrize("activity", ["process set", "messages"])
def test_loss_of_a_rank_interrupts_the_ranks_that_do_not_need_it(tmp_path, activity):
    command = (sys.executable, "-c", _BUSY_SURVIVORS, activity, str(tmp_path / "has_failed"))
    code, out, err = run_job("-np", "3", "--min-np", "3", *command, python=forked_python())
    assert (code, set(out.split())) == (0, {"recovered"}), err


_SETUP_WITH_RANKS = """
import os, sys, hora.torch as hvd, torch, torch.distributed as dist
dist.init_process_group("hora")
place = hvd.rank(), hvd.size(), hvd.local_rank(), hvd.local_size(), hvd.cross_rank()
print(*place, hvd.set_device() == hvd.device(), flush=True)
@hvd.elastic.run
def train(state):
    if hvd.rank() == 1 and not os.path.exists(sys.argv[1]):
        os.mkdir(sys.argv[1])
        os.kill(os.getpid(), 9)
    dist.barrier()
train(hvd.elastic.TorchState())
"""


@pytest.mark.cpu_bound
def test_setup_code_of_a_replacement_in_a_ddp_job_knows_its_rank(tmp_path):
    command = (sys.executable, "-c", _SETUP_WITH_RANKS, str(tmp_path / "has_failed"))
    code, out, err = run_job("-np", "2", "--min-np", "2", *command, python=forked_python())
    assert code == 0, err
    assert sorted(out.splitlines()) == ["0 2 0 2 0 True", "1 2 1 2 0 True", "1 2 1 2 0 True"]


def test_non_elastic_script_fails_with_root_cause(tmp_path):
    text = f"""{BARE}
import os
hvd.init()
if hvd.rank() == 1:
    os._exit(7)
while True:
    hvd.allreduce_(ones(1), "x")
"""
    code, _, err = run_job("-np", "2", "--min-np", "1", sys.executable, "-c", text)
    assert code == 7, err
    message = [line for line in err.splitlines() if line.startswith("hora: ")]
    assert "rank 1 (pid " in message[0], err


@pytest.mark.parametrize(
    ("hosts", "faults", "slots"),
    [
        ("h1:2,h2:2", {"2 5": "kill"}, [0, 1, 2, 3]),
        ("h1:2,h2:2", {"0 5": "kill", "3 9": "raise"}, [0, 1, 2, 3]),
        ("h1:2,h2:2", {"2 5": "lose host"}, [0, 1]),
        ("h1:1,h2:1", {"1 5": "kill"}, [0, 1]),
        ("h1:1,h2:1", {"1 5": "sys.exit(0)"}, [0, 1]),
    ],
    ids=str,
)
def test_two_hosts(two, tmp_path, hosts, faults, slots):
    argv = checksum_job.program(tmp_path, len(slots), faults)
    line = two.horarun("--no-prefix", "-H", hosts, "--min-np", "1", *argv)
    code, out, err = two.run("h1", line, DEADLINE_S, {"OMP_NUM_THREADS": "1"})
    assert code == 0, err
    checksum_job.check(out, slots, len(slots))


def run_with_discovery(two, folder, hosts, *argv):
    """Runs a job whose discovery script prints the file "hosts", which starts as ``hosts``."""
    (folder / "hosts").write_text(hosts)
    script = folder / "discover"
    script.write_text(f"#!/bin/sh\necho >>{folder}/runs\ncat {folder}/hosts\n")
    script.chmod(0o755)
    options = ("--min-np", "1", "--max-np", "4", "--network-interfaces", "10.0.0.0/8")
    line = two.horarun("--no-prefix", "--host-discovery-script", str(script), *options, *argv)
    return two.run("h1", line, DEADLINE_S, {"OMP_NUM_THREADS": "1"})


def test_lost_host_rejoins_if_still_discovered(two, tmp_path):
    argv = checksum_job.program(tmp_path, 3, {"2 5": "lose host"})
    code, out, err = run_with_discovery(two, tmp_path, "h1:2\nh2:1", *argv)
    assert code == 0, err
    assert checksum_job.check(out, [0, 1, 3], 3)[0]["groups"] == [3, 2, 3]


_KEEP_RANKS = f"""{BARE}
from support.recovery import checksum_job
from hora.membership import detect, launcher_protocol
hvd.init()
detect.session.send_to_launcher(launcher_protocol.KeepRanks())
plan = checksum_job.Plan(sys.argv[1], {{"0 5": "lose host"}})
checksum_job.train(checksum_job.State(plan), 2)
print(f"slot {{plan.slot}} is rank {{hvd.rank()}}", flush=True)
"""


def test_new_host_takes_the_ranks_of_the_lost_one(two, tmp_path):
    argv = sys.executable, "-c", _KEEP_RANKS, str(tmp_path)
    code, out, err = run_with_discovery(two, tmp_path, "h2:1\nh1:1", *argv)
    assert (code, sorted(out.splitlines())) == (0, ["slot 1 is rank 1", "slot 2 is rank 0"]), err


_DISK_CHECKPOINT = """
import os, signal, sys, time
import hora.torch as hvd
state = hvd.elastic.TorchState(step=0)
state.keep_in(sys.argv[1], every=5)
@hvd.elastic.run
def train(state):
    if state.step:
        return print("resumed from", state.step)
    for state.step in range(1, 8):
        state.commit()
    while not os.path.exists(sys.argv[1] + "/commit-5.safetensors"):
        time.sleep(0.01)
    os.kill(os.getppid(), signal.SIGKILL)
    signal.pause()
train(state)
"""


def test_training_resumes_from_disk_after_all_hosts_are_lost(two, tmp_path):
    argv = sys.executable, "-c", _DISK_CHECKPOINT, str(tmp_path / "states")
    code, out, err = run_with_discovery(two, tmp_path, "h2:1", *argv)
    assert (code, out) == (0, "resumed from 5\n"), err
    assert "no rank is left" in err


def test_waiting_for_hosts_times_out(two, tmp_path):
    argv = checksum_job.program(tmp_path, 1, {"0 1": "hosts", "0 5": "lose host"})
    code, _, err = run_with_discovery(two, tmp_path, "h2:1", "--elastic-timeout", "2", *argv)
    assert code == 69, err
    assert "timed out after 2 s waiting for hosts (--elastic-timeout)" in err


@pytest.mark.parametrize("fault", ["end host", "preempt host"])
def test_terminated_agent_counts_as_lost_host(two, tmp_path, fault):
    argv = checksum_job.program(tmp_path, 1, {"0 5": fault})
    code, out, err = run_with_discovery(two, tmp_path, "h2:1", *argv)
    assert code == 0, err
    checksum_job.check(out, [1], 1)


@pytest.mark.parametrize(
    ("later", "message"),
    [("os.kill(os.getppid(), 9)", "h2 is lost with ranks 1"), ("exit(1)", "before the rendezvous")],
)
def test_repeatedly_failing_host_ends_the_job(two, tmp_path, later, message):
    text = f"import os, signal; os.environ['RANK'] == '0' or {later}; os.kill(os.getppid(), 9)"
    limit = "2" if "kill" in later else "9"
    argv = "--host-failures", limit, sys.executable, "-c", f"{text}; signal.pause()"
    code, _, err = run_with_discovery(two, tmp_path, "h2:1", *argv)
    assert code == 69, err
    assert message in err


def test_group_size_follows_host_discovery(two, tmp_path):
    changes = {"0 5": "hosts h1:2 h2:1", "0 regroups": "hosts h1:2"}
    code, out, err = run_with_discovery(
        two, tmp_path, "h1:2", *checksum_job.program(tmp_path, 2, changes)
    )
    assert code == 0, err
    checksum_job.check(out, [0, 1], 2)
    assert json.loads(out.splitlines()[0])["groups"] == [2, 3, 2]


_LIST_HOSTS = """
import json, os, socket, sys
from pathlib import Path
import hora, hora.elastic
from hora.elastic.state import BaseObjectState
folder = Path(sys.argv[1])
def list_hosts(text):
    (folder / "next").write_text(text.replace(" ", "\\n"))
    (folder / "next").rename(folder / "hosts")
"""
# Each argument is a list of hosts, and the group that the job then waits for.
_FOLLOW_SLOTS = f"""{_LIST_HOSTS}
from hora.frameworks.objects import allgather_object
place = socket.gethostname() + "/" + os.environ["LOCAL_RANK"]
assert int(os.environ["LOCAL_RANK"]) < int(os.environ["LOCAL_WORLD_SIZE"])
assert int(os.environ["RANK"]) < int(os.environ["WORLD_SIZE"])
assert os.environ["CUDA_VISIBLE_DEVICES"] == os.environ["LOCAL_RANK"]
print("starts", place, flush=True)
@hora.elastic.run
def train(state):
    group = sorted(allgather_object(place))
    while state.changes:
        hosts, expected = state.changes[0].split(" -> ")
        if hora.rank() == 0:
            list_hosts(hosts)
        while group != expected.split():
            state.commit()
        state.changes = state.changes[1:]
        state.commit()
train(BaseObjectState(changes=sys.argv[2:]))
"""


@pytest.mark.parametrize(
    ("hosts", "options", "changes", "starts"),
    [
        pytest.param(
            "h1:1\nh2:1", [],
            ["h1:2 h2:1 -> h1/0 h1/1 h2/0", "h1:1 -> h1/0", "h1:3 h2:1 -> h1/0 h1/1 h1/2 h2/0"], 6,
            id="more and fewer",
        ),
        pytest.param(
            "h2:2\nh1:4", ["--max-np=3", "--min-np=3"], ["h1:4 -> h1/0 h1/1 h1/2"], 5,
            id="filled in part",
        ),
        pytest.param(
            "h1:1", ["--nproc-per-node=2"], ["h1:1 h2:1 -> h1/0 h1/1 h2/0 h2/1"], 4,
            id="fixed number per host",
        ),
        pytest.param(
            "h1:1", [], ["h1:4 h2:1 -> h1/0 h2/0", "h2:2 -> h2/0 h2/1"], 3,
            id="more slots than GPUs",
        ),
    ],
)  # fmt: skip
def test_ranks_follow_the_slots_of_each_host(two, tmp_path, hosts, options, changes, starts):
    gpus = "--gpus-per-rank=1", "-x", "CUDA_VISIBLE_DEVICES=0,1,2"
    argv = sys.executable, "-c", _FOLLOW_SLOTS, str(tmp_path), *changes
    code, out, err = run_with_discovery(two, tmp_path, hosts, *options, *gpus, *argv)
    assert (code, out.count("starts")) == (0, starts), out + err


def test_default_threads_allow_for_the_listed_slots_beyond_np():
    discovery = f"--host-discovery-script=echo localhost:{os.cpu_count()}"
    job = run_job("-np=1", discovery, "printenv", "OMP_NUM_THREADS", env={"OMP_NUM_THREADS": None})
    assert (job.exit_code, set(job.stdout.split())) == (0, {"1"}), job.stderr


# The rank on h2 unlists its host, and continues once the launcher has read that list.
_UNLISTED = f"""{_LIST_HOSTS}
import atexit, time
if socket.gethostname() == "h2":
    print("starts", flush=True)
    atexit.register((folder / "exited").touch)
    list_hosts("h1:1")
    runs = (folder / "runs").stat().st_size
    while (folder / "runs").stat().st_size < runs + 2:
        time.sleep(0.01)
hora.init()
@hora.elastic.run
def train(state):
    print("trains", flush=True)
    if not (folder / "listed").exists():
        (folder / "listed").touch()
        list_hosts("h1:1 h2:1")
    while not (folder / "exited").exists():
        state.commit()
train(BaseObjectState())
"""


def test_host_that_is_unlisted_during_its_start_leaves_quietly(two, tmp_path):
    argv = sys.executable, "-c", _UNLISTED, str(tmp_path)
    code, out, err = run_with_discovery(two, tmp_path, "h1:1", *argv)
    assert (code, out) == (0, "trains\nstarts\n"), err
    assert err.splitlines()[1:] == ["hora: h2 is no longer listed and will be released"]


def test_run_returns_results_of_surviving_ranks():
    def train(_):
        if os.environ["RANK"] == "1":
            os._exit(3)  # the replacements exit too
        while runtime.size() != 1:
            bare.allreduce_(bare.ones(1), "x")
        return "done"

    empty_state = SimpleNamespace(sync=int, restore=int, on_reset=int)
    assert hora.run(lambda: elastic.run(train)(empty_state), np=2, min_np=1) == ["done"]


def test_results_are_in_the_order_of_the_last_group(tmp_path):
    def train():
        checksum_job.train(checksum_job.State(checksum_job.Plan(str(tmp_path), {"0 5": "kill"})), 2)
        return runtime.rank()

    assert hora.run(train, np=2, min_np=1) == [0, 1]
