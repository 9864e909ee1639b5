"""``init_process_group("hora")`` under launchers, without an import of hora."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs.fork_server import forked_python
from support.jobs.launched import HORARUN, job_environment
from support.network.hosts import Hosts

pytest.importorskip("torch")


DEADLINE_S = 300
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound, pytest.mark.torch_version]
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
LAUNCHERS = {
    "torchrun": (*TORCHRUN, "--standalone", "--nproc-per-node", "2"),
    "horarun": (*HORARUN, "-np", "2", sys.executable),
    "three ranks": (*HORARUN, "-np", "3", sys.executable),
    "short grace period": (*HORARUN, "-np", "2", "--grace-period=0.5", sys.executable),
}
_PREAMBLE = """
import os, sys
import torch
import torch.distributed as dist
dist.init_process_group("hora")
rank = dist.get_rank()
"""
_SUM = """
values = torch.full((3,), rank + 1.0)
dist.all_reduce(values)
os.write(1, f"{rank} of {dist.get_world_size()}: {values[0]:g}\\n".encode())  # one write
"""


def run(launcher, tmp_path, text, is_forked=False, **environ):
    (tmp_path / "script.py").write_text(_PREAMBLE + text)
    python, *command = LAUNCHERS[launcher]
    return subprocess.run(
        [forked_python() if is_forked else python, *command, str(tmp_path / "script.py")],
        env=job_environment(environ),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.mark.parametrize("launcher", ["torchrun", "horarun"])
@pytest.mark.basic
def test_backend_works_without_importing_hora(tmp_path, launcher):
    """The script also exits without calling destroy_process_group."""
    done = run(launcher, tmp_path, _SUM)
    assert done.returncode == 0, done.stderr
    assert sorted(re.findall(r"\d of 2: 3", done.stdout)) == ["0 of 2: 3", "1 of 2: 3"]
    assert "hora: " not in done.stderr


@pytest.mark.parametrize("launcher", ["torchrun", "horarun"])
def test_store_holds_a_key_only_without_a_job_key(tmp_path, launcher):
    text = """
dist.destroy_process_group()
where = {"init_method": f"file://{sys.argv[0]}.store", "rank": rank, "world_size": 2}
dist.init_process_group("hora", **where)
dist.barrier()
if rank == 0:
    print(open(f"{sys.argv[0]}.store", "rb").read())
"""
    done = run(launcher, tmp_path, text, is_forked=launcher == "horarun")
    assert '"job_id": "' in done.stdout, done.stderr
    assert ('"key": "' in done.stdout) == (launcher == "torchrun")


def test_peers_receive_the_invalid_variable_of_a_rank(tmp_path):
    text = """
import datetime, hora.errors
dist.destroy_process_group()
where = {"init_method": f"file://{sys.argv[0]}.store", "rank": rank, "world_size": 3}
os.environ["HORA_LOG_LEVEL"] = " Warning "  # valid, although the engine needs another spelling
if rank == 1:
    os.environ["HORA_THREADS"] = "x"
try:
    dist.init_process_group("hora", timeout=datetime.timedelta(seconds=30), **where)
except hora.errors.HoraError as error:
    os.write(1, f"{error}\\n".encode())
"""
    done = run("three ranks", tmp_path, text, is_forked=True)
    assert len(re.findall("rank 1 on .* cannot join: HORA_THREADS", done.stdout)) == 2, done.stdout


def test_peers_receive_the_exception_of_a_failed_rank(tmp_path):
    text = """
dist.barrier()
if rank == 1:
    raise ValueError("no data on this rank")
try:
    dist.all_reduce(torch.ones(1))
except RuntimeError as error:
    print("error:", error, flush=True)
"""
    done = run("horarun", tmp_path, text)
    assert done.returncode == 1
    assert re.search(r"error: .*rank 1 .*ValueError: no data on this rank", done.stdout), (
        done.stdout
    )


_LOSES_RANK_1 = {
    "ddp": """
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 2))
loss = model(torch.ones(4)).sum()
if rank == 1:
    raise ValueError("no data")
loss.backward()
""",
    # The future exists before rank 1 fails, so PyTorch raises a plain RuntimeError.
    "future": """
store = dist.distributed_c10d._get_default_store()
try:
    if rank == 1:
        store.wait(["started"])
        raise ValueError("no data")
    future = dist.all_reduce(torch.ones(1), async_op=True).get_future()
    store.set("started", "")
    future.wait()
finally:
    dist.destroy_process_group()
""",
}


@pytest.mark.parametrize("program", _LOSES_RANK_1)
def test_failed_rank_is_the_root_cause_even_if_it_exits_last(tmp_path, program):
    hang = "import atexit, threading\nif rank == 1: atexit.register(threading.Event().wait)"
    done = run("short grace period", tmp_path, hang + _LOSES_RANK_1[program])
    assert done.returncode == 1, done.stderr
    assert re.search(r"hora: rank 1 \(pid \d+\) failed with exit code 1", done.stderr), done.stderr
    assert not re.search(r"hora: rank 0 \(pid \d+\)", done.stderr), done.stderr


@pytest.mark.parametrize("backend", ["tcp", "flat-tcp"])
def test_call_that_a_rank_has_finished_succeeds_after_that_rank_exits(tmp_path, backend):
    """Rank 1 is stopped while it waits in a barrier, and continues after the exit of rank 0."""
    text = """
import datetime, psutil, signal, subprocess, time
pids = [None, None]
dist.all_gather_object(pids, os.getpid())
if rank == 0:
    while psutil.Process(pids[1]).status() != psutil.STATUS_STOPPED:
        time.sleep(0.01)
    dist.barrier()
    resume = subprocess.Popen(["sh", "-c", f"cat; kill -CONT {pids[1]}"], stdin=subprocess.PIPE)
    os._exit(0)
work = dist.barrier(async_op=True)
try:
    work.wait(datetime.timedelta(seconds=0.1))
except Exception:
    os.kill(os.getpid(), signal.SIGSTOP)
work.wait()
print("passed the barrier")
"""
    done = run("torchrun", tmp_path, text, HORA_BACKEND=backend)
    assert "passed the barrier" in done.stdout, done.stderr


def test_deferred_call_succeeds_after_its_sender_exits(tmp_path):
    """Rank 1 is stopped with two broadcasts into one tensor, and rank 0 sends both and exits."""
    text = """
import datetime, psutil, signal, subprocess, time
pids, values = [None, None], torch.zeros(1)
dist.all_gather_object(pids, os.getpid())
if rank == 0:
    while psutil.Process(pids[1]).status() != psutil.STATUS_STOPPED:
        time.sleep(0.01)
    for _ in range(2):
        dist.broadcast(values.add_(1), 0)
    resume = subprocess.Popen(["sh", "-c", f"cat; kill -CONT {pids[1]}"], stdin=subprocess.PIPE)
    os._exit(0)
works = [dist.broadcast(values, 0, async_op=True) for _ in range(2)]
try:
    works[1].wait(datetime.timedelta(seconds=0.1))
except Exception:
    os.kill(os.getpid(), signal.SIGSTOP)
works[1].wait()
print("received", values.item())
"""
    done = run("torchrun", tmp_path, text, HORA_BACKEND="flat-tcp")
    assert "received 2.0" in done.stdout, done.stderr


def test_dead_rank_is_reported_by_global_rank(tmp_path):
    text = """
import signal
last = dist.new_group([1, 2])
if rank == 2:
    os.kill(os.getpid(), signal.SIGKILL)
try:
    dist.all_reduce(torch.ones(1), group=last if rank == 1 else None)
except RuntimeError as error:
    print("error:", error, flush=True)
"""
    done = run("three ranks", tmp_path, text, is_forked=True)
    assert done.returncode == 128 + 9
    assert len(re.findall(r"error: rank 2 \(pid \d+\) died", done.stdout)) == 2, done.stdout


def test_allreduce_across_two_hosts(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(_PREAMBLE + _SUM)
    with Hosts(2, tmp_path, names_resolve=False) as two:
        argv = (
            *TORCHRUN,
            "--nnodes",
            "2",
            "--nproc-per-node",
            "1",
            "--master-port",
            "29500",
            "--master-addr",
            two.address("h1"),
            "--node-rank",
        )
        env = {"OMP_NUM_THREADS": "1"}
        second = two.start("h2", [*argv, "1", str(script)], env)
        try:
            code, out, err = two.run("h1", [*argv, "0", str(script)], DEADLINE_S, env)
            second_out, second_err = second.communicate(timeout=DEADLINE_S)
        finally:
            second.kill()
    assert (code, second.returncode) == (0, 0), err + second_err
    assert (out, second_out) == ("0 of 2: 3\n", "1 of 2: 3\n")


_FORKS = str(Path(__file__).with_name("forked_ranks_program.py"))


def test_forked_ranks_form_a_group_and_leave_it_when_they_return(tmp_path):
    """The parent has a group of its own, and no rank calls destroy_process_group at its end."""
    done = subprocess.run(
        [sys.executable, _FORKS, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.stdout == "returns 1.0\nexits 1.0\nthread 1.0\nfails peer failed\n", done.stderr
    assert done.returncode == 0, done.stderr
