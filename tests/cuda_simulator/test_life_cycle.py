"""The life cycle of communicators, with the host code of the real NCCL. See README.md."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import torch

from cuda_simulator.test_jobs import DEADLINE_S, TRAINING, run, train_in_one_process

ROOT = Path(__file__).parents[2]
UNAVAILABLE = 77  # an exit status of real_nccl/run
Command = tuple[str, ...]
pytestmark = [pytest.mark.full, pytest.mark.timeout(DEADLINE_S + 30)]


@pytest.fixture
def simulated_nccl() -> Command:
    """Returns the prefix of a command that runs in a new simulation, and fails on a violation."""
    return (sys.executable, "-m", "cuda_simulator")


@pytest.fixture
def real_nccl(simulated_nccl: Command, tmp_path: Path) -> Command:
    """Like ``simulated_nccl``, with the real NCCL, which writes its logs to ``tmp_path``."""
    script = str(Path(__file__).with_name("real_nccl") / "run")
    probe = subprocess.run([script, "true"], capture_output=True, text=True, check=False)
    if probe.returncode == UNAVAILABLE:
        pytest.skip(probe.stderr.strip())
    logging = (
        "NCCL_DEBUG=INFO",
        "NCCL_DEBUG_SUBSYS=INIT,DESTROY",
        f"NCCL_DEBUG_FILE={tmp_path}/nccl.%p",
    )
    return (*simulated_nccl, script, "env", "NCCL_SET_THREAD_NAME=1", *logging)


@pytest.fixture(params=["simulated", "real"])
def each_nccl(request: pytest.FixtureRequest) -> Command:
    return request.getfixturevalue(f"{request.param}_nccl")


def completed_calls(folder: Path) -> Counter[str]:
    """Counts the communicators that the real NCCL has created, destroyed and aborted."""
    logs = "".join(log.read_text() for log in folder.glob("nccl.*"))
    return Counter(re.findall(r"- (Init|Destroy|Abort) COMPLETE", logs))


# --- Calls that block the host, in both libraries ---

BLOCKING_CALLS = Path(__file__).with_name("blocking_calls_program.py").read_text()


def test_first_launch_and_finalization_wait_for_the_peer(each_nccl: Command) -> None:
    result = run(BLOCKING_CALLS, *each_nccl)
    assert (result.returncode, result.stderr) == (0, "")


# --- Jobs ---

PREAMBLE = f"""
import os, signal, sys, threading
sys.path.append({str(ROOT / "tests/python")!r})
{Path(__file__).with_name("thread_check_program.py").read_text()}
"""


def assert_nccl_has_ended(result: subprocess.CompletedProcess[str], ranks: int) -> None:
    assert result.stderr.count("no thread is inside NCCL") == ranks, result.stderr
    assert not re.search("leaked|timed out|CUDA simulator", result.stderr), result.stderr


def assert_clean_end(result: subprocess.CompletedProcess[str], ranks: int) -> None:
    assert result.returncode == 0 and "warning" not in result.stderr, result.stderr
    assert_nccl_has_ended(result, ranks)


def test_example_ends_cleanly_if_rank_0_outlives_the_others(
    real_nccl: Command, tmp_path: Path
) -> None:
    script = f"""
import runpy

sys.argv[1:] = ["--epochs", "1", "--batch-size", "64"]
runpy.run_path({str(ROOT / "examples/17_horovod_gpu.py")!r}, run_name="__main__")
assert has_nccl_threads()
pids = hvd.allgather_object(os.getpid())
if hvd.rank() == 0:
    for pid in pids[1:]:
        wait_until(lambda: has_exited(pid), "another rank to exit")
"""
    result = run(PREAMBLE + script, *real_nccl, "horarun", "--horovod", "-np", "4")
    assert_clean_end(result, ranks=4)
    assert completed_calls(tmp_path) == {"Init": 4, "Destroy": 4}


# Each rank shuts down first once, while the others make no call.
EACH_RANK_FIRST = """
for first in range(3):
    hvd.init()
    rank = hvd.rank()
    check_allreduce()
    pair = hvd.add_process_set([0, 2])
    if pair.included():
        check_allreduce(pair)
    if first == 1:
        hvd.remove_process_set(pair)
    marker = pathlib.Path(os.environ["FOLDER"], f"left.{first}")
    if rank != first:
        wait_until(marker.exists, "the first rank to shut down")
    hvd.shutdown()
    marker.touch()
"""


@pytest.mark.parametrize("blocking", ["1", "0"])
def test_any_rank_can_leave_its_process_sets_first_and_init_again(
    real_nccl: Command, tmp_path: Path, blocking: str
) -> None:
    variables = {"FOLDER": str(tmp_path), "NCCL_COMM_BLOCKING": blocking}
    result = run(PREAMBLE + EACH_RANK_FIRST, *real_nccl, "horarun", "-np", "3", **variables)
    assert_clean_end(result, ranks=3)
    assert completed_calls(tmp_path) == {"Init": 15, "Destroy": 15}


def test_shutdown_waits_for_a_stopped_rank_but_not_for_its_script(simulated_nccl: Command) -> None:
    script = """
hvd.init()
check_allreduce()
pids = hvd.allgather_object(os.getpid())
if hvd.rank() == 0:
    wait_until(lambda: has_exited(pids[1]), "rank 1 to exit")
else:
    os.kill(pids[0], signal.SIGSTOP)  # for longer than hora waits for an aborted communicator
    threading.Timer(8, os.kill, (pids[0], signal.SIGCONT)).start()
    hvd.shutdown()
"""
    assert_clean_end(run(PREAMBLE + script, *simulated_nccl, "horarun", "-np", "2"), ranks=2)


@pytest.mark.parametrize(
    ("failure", "survivors"),
    [("raise ValueError", 2), ("os.kill(os.getpid(), signal.SIGKILL)", 1)],
    ids=["exception", "kill"],
)
def test_failure_of_a_rank_aborts_the_communicators(
    real_nccl: Command, tmp_path: Path, failure: str, survivors: int
) -> None:
    script = f"""
hvd.init()
try:
    check_allreduce()
    if hvd.rank() == 1:
        {failure}
    check_allreduce()
except hvd.PeerFailedError as error:
    print("failed ranks:", *error.ranks)
"""
    horarun = ("horarun", "-np", "2", "--grace-period", "30")
    result = run(PREAMBLE + script, *real_nccl, *horarun)
    assert result.returncode != 0 and "failed ranks: 1" in result.stdout, result.stderr
    assert_nccl_has_ended(result, survivors)
    assert completed_calls(tmp_path) == {"Init": 2, "Abort": survivors}


@pytest.mark.allow_stderr("may be invalid")
def test_elastic_job_recovers_from_a_killed_rank(real_nccl: Command, tmp_path: Path) -> None:
    horarun = ("horarun", "-np", "2", "--min-np", "2", "--no-prefix")
    result = run(PREAMBLE + TRAINING, *real_nccl, *horarun, MARKER=str(tmp_path / "killed"))
    assert result.returncode == 0 and "SIGKILL" in result.stderr, result.stderr
    torch.testing.assert_close(torch.tensor(json.loads(result.stdout)), train_in_one_process(2))
    assert_nccl_has_ended(result, ranks=2)
    assert completed_calls(tmp_path) == {"Init": 4, "Abort": 1, "Destroy": 2}
