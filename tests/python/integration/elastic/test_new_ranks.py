"""What the surviving ranks do and say while a new process runs the script's setup code."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.waiting import wait_until

pytestmark = pytest.mark.extended

WARM_UP = Path(__file__).with_name("warm_up_rank.py")
SLOW_SETUP = Path(__file__).with_name("slow_setup_rank.py")
OTHER_SETUP = Path(__file__).with_name("other_setup_rank.py")
WRAPPED = Path(__file__).with_name("wrapped_rank.py")
BATCH_SIZE = Path(__file__).with_name("batch_size_rank.py")
TIMEOUT_S = 90  # below the timeout of pytest, which would discard the output of the job


@pytest.mark.cpu_bound
@pytest.mark.parametrize("state", ["object", "late set", "join", "torch"])
@pytest.mark.allow_stderr("the ranks train different models")
def test_reset_callback_matches_the_warm_up_step_of_a_new_rank(tmp_path, state):
    options = ["-np=2", "--min-np=1", "--spares=0", "--no-prefix"]
    job = launched.run_forked(options, [str(WARM_UP), str(tmp_path), state])
    assert job.output.count("step 6, rate 4, size 2") == 2, job.output


@pytest.mark.cpu_bound
@pytest.mark.parametrize(
    ("case", "size"), [("download", 3), ("late warm-up", 3), ("no replacement", 2)]
)
@pytest.mark.allow_stderr("without the rank-local state")
def test_reset_callbacks_run_first_only_if_a_new_rank_waits_for_them(tmp_path, case, size):
    options = ["-np=3", f"--min-np={size}", "--spares=0", "--reset-limit=1"]
    job = launched.run_forked(options, [str(OTHER_SETUP), str(tmp_path), case])
    assert job.output.count(f"counted {size} ranks") == size, job.output


WAITS_FOR_FILE = """
import os, pathlib, signal, sys, time
import hora, hora.elastic
from hora.elastic.state import BaseObjectState

killed, shard = pathlib.Path(sys.argv[1], "killed"), pathlib.Path(sys.argv[1], "shard")
is_replacement = killed.exists()
hora.init()
if "barrier" in sys.argv[2] and not is_replacement:
    hora.barrier()
ranks = hora.add_process_set([0]) if "set" in sys.argv[2] else hora.global_process_set
while is_replacement and not shard.exists():
    time.sleep(0.01)

def on_reset():
    assert ranks.included()
    state.resets += 1
    shard.touch()

@hora.elastic.run
def train(state):
    state.commit()
    if hora.rank() == 1 and not is_replacement:
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    hora.barrier()

state = BaseObjectState(resets=0)
state.register_reset_callbacks([on_reset])
train(state)
print(f"resets: {state.resets}")
"""


@pytest.mark.parametrize("setup", ["nothing", "set", "barrier", "barrier and set"])
def test_new_rank_may_wait_for_a_file_from_a_reset_callback(tmp_path, setup):
    (tmp_path / "rank.py").write_text(WAITS_FOR_FILE)
    options = ["-np=2", "--min-np=2", "--spares=0", "--reset-limit=1", "--stall-abort=30"]
    script = [sys.executable, str(tmp_path / "rank.py"), str(tmp_path), setup]
    job = launched.run(*options, *script, timeout_s=TIMEOUT_S, check=False)
    assert (job.exit_code, job.stdout.count("resets: 1")) == (0, 2), job.stderr


def test_survivors_on_two_hosts_match_the_warm_up_step_of_a_new_rank(two, tmp_path):
    script = [sys.executable, str(OTHER_SETUP), str(tmp_path), "late warm-up"]
    job = two.start("h1", two.horarun("-H", "h1:1,h2:2", "--min-np=3", "--spares=0", *script))
    out, err = job.communicate(timeout=TIMEOUT_S)
    assert (job.returncode, out.count("counted 3 ranks")) == (0, 3), err


@pytest.mark.cpu_bound
def test_new_rank_may_call_wrap_optimizer_outside_the_elastic_functions(tmp_path):
    options = ["-np=2", "--min-np=2", "--spares=0", "--no-prefix"]
    job = launched.run_forked(options, [str(WRAPPED), str(tmp_path)])
    assert len(list(tmp_path.glob("died in stage *"))) == 2
    assert job.output.count("the weights are those of one process") == 2, job.output


@pytest.mark.cpu_bound
@pytest.mark.allow_stderr("has joined with batch_size=4")
def test_added_rank_takes_the_batch_size_of_the_job(tmp_path):
    grow = tmp_path / "grow"
    discovery = f"--host-discovery-script=[ -e {grow} ] && echo localhost:3 || echo localhost:2"
    options = [discovery, "--min-np=2", "--max-np=3", "--spares=0"]
    job = launched.run_forked(options, [str(BATCH_SIZE), str(grow)])
    assert job.output.count("each sample once, with batch_size=6") == 3, job.output
    assert job.output.count("rank 2 has joined with batch_size=4") == 1, job.output


@contextmanager
def job_that_prints(text: str, folder: Path, *args: str) -> Iterator[subprocess.Popen[bytes]]:
    """Yields a job of slow_setup_rank.py once ``folder / "output"`` contains ``text``."""
    options = ["-np=2", "--min-np=2", "--spares=0", "--stall-warning=3"]
    script = [sys.executable, str(SLOW_SETUP), str(folder), *args]
    with (folder / "output").open("w") as output:
        job = launched.start(*options, *script, stdout=None, stderr=output)
    with job:
        try:
            wait_until(lambda: text in (folder / "output").read_text(), repr(text), TIMEOUT_S)
            yield job.process
        finally:
            print((folder / "output").read_text())  # pytest shows it after a failure


@pytest.mark.parametrize(
    ("point", "note"),
    [
        ("before init", "rank 0: waiting for a replacement, because --min-np needs 1 more"),
        ("setup", "waiting for rank 1 to reach hvd.elastic.run. A replacement"),
        ("training", "After a timeout, the ranks form a new group"),
    ],
    ids=["before init", "setup", "training"],
)
def test_survivor_says_what_it_waits_for_and_announces_no_abort(tmp_path, point, note):
    with job_that_prints(note, tmp_path, point) as job:
        (tmp_path / "continue").touch()
        assert job.wait(TIMEOUT_S) == 0
    after_kill = (tmp_path / "output").read_text().partition("SIGKILL")[2]
    assert "aborts" not in after_kill
    assert point != "setup" or "call hvd.barrier() before the wait" in after_kill


@pytest.mark.parametrize("warning_rank", ["0", "1"], ids=["survivor warns", "new rank warns"])
@pytest.mark.parametrize("point", ["deadlock in setup", "deadlock in callback"])
def test_deadlock_with_a_new_rank_names_the_reset_callbacks(tmp_path, point, warning_rank):
    with job_that_prints("This is a deadlock", tmp_path, point, warning_rank):
        pass
    warning = (tmp_path / "output").read_text().partition(f"[rank {warning_rank}] warning")[2]
    assert "'warm-up'" in warning
    assert warning.count("those of the reset callbacks") == 1
