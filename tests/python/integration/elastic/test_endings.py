"""Each row of the table of endings in docs/reference/fault-tolerance.md, on one host and on two."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
from support.jobs import launched
from support.jobs.waiting import wait_until

pytestmark = pytest.mark.extended

PROGRAM = Path(__file__).with_name("endings_rank.py")
TIMEOUT_S = 300
PREEMPTED = r"rank \d \(pid .*\) was preempted: it exited with code 0 after SIGTERM"
REPLACED = r"rank \d \(pid .*\) exited with code 0 while the other ranks train"


class Ending(NamedTuple):
    events: list[str]  # see endings_rank.py
    status: int
    saved_step: int | None
    message: str  # a pattern for the launcher's output; "" if it prints nothing
    handler: str = "exit"
    state: str = "object"
    options: tuple[str, ...] = ("--min-np=1",)


ENDINGS = {
    "all ranks return": Ending([], 0, 10, ""),
    "all ranks return after SIGTERM": Ending(
        ["01:5:SIGTERM"], 0, 5, "ranks 0.1 returned .* after SIGTERM", "return later"
    ),
    "all ranks exit without a signal": Ending(["01:5:exit 0"], 0, None, ""),
    "rank 0 returns": Ending(
        ["0:5:return"], 0, 5, r"rank 0 \(pid .*\) has returned .* before rank 1 returned\n"
    ),
    "another rank returns": Ending(["1:5:return"], 0, 10, "rank 1 returned .* ranks continued"),
    "another rank returns and too few are left": Ending(
        ["1:5:return"],
        1,
        None,
        r"rank 1 \(pid .*\) has returned .* rank 0 has not run the code",
        options=("--min-np=2",),
    ),
    "rank 0 exits between two calls": Ending(
        ["0:between:exit 0"], 0, None, r"rank 0 \(pid .*\) has exited between two .* is incomplete"
    ),
    "rank 0 exits between two calls after SIGTERM": Ending(
        ["0:between:SIGTERM"], 0, 10, "counts as preempted", "exit later"
    ),
    "all ranks exit between two calls after SIGTERM": Ending(
        ["01:between:SIGTERM"], 0, None, "instead, exit in the signal handler", "exit later"
    ),
    "one rank fails": Ending(["0:5:SIGKILL"], 0, 10, "killed by SIGKILL"),
    "one rank exits": Ending(["0:5:exit 0"], 0, 10, REPLACED),
    "one rank is preempted": Ending(["0:5:SIGTERM"], 0, 10, PREEMPTED),
    "one rank returns after SIGTERM": Ending(["1:5:SIGTERM"], 0, 10, REPLACED, "return later"),
    "all ranks are preempted and resume": Ending(
        ["01:5:SIGTERM"], 0, 10, PREEMPTED, state="torch", options=("--min-np=2",)
    ),
    "all ranks exit with a preempted one and resume": Ending(
        ["0:5:exit 0", "1:5:SIGTERM"], 0, 10, PREEMPTED, state="torch", options=("--min-np=2",)
    ),
    "all ranks are preempted": Ending(["01:5:SIGTERM"], 143, None, PREEMPTED),
    "all handlers call os._exit": Ending(["01:5:SIGTERM"], 143, None, PREEMPTED, "os._exit"),
    "all ranks exit after SIGTERM": Ending(["01:5:SIGTERM"], 143, None, PREEMPTED, "exit later"),
    "all ranks are preempted before init": Ending(["01:start:SIGTERM!"], 143, None, PREEMPTED),
    "all ranks are preempted in the setup": Ending(["01:setup:SIGTERM!"], 143, None, PREEMPTED),
    "all ranks fail": Ending(["01:5:exit 3"], 3, None, "exited with code 3"),
    "rank 0 fails after the last step": Ending(["0:end:exit 3"], 3, None, "exited with code 3"),
    "rank 0 is preempted after the last step": Ending(["0:end:SIGTERM"], 143, None, PREEMPTED),
    "too few ranks are left": Ending(
        ["1:setup:exit 3!"], 3, None, "exited with code 3", options=("--min-np=2",)
    ),
    "too many resets": Ending(
        ["1:3:SIGKILL", "1:6:SIGKILL"],
        1,
        None,
        "--reset-limit",
        options=("--min-np=2", "--reset-limit=1"),
    ),
}


@pytest.fixture(params=["one host", "two hosts"])
def start(request, tmp_path):
    """A function that starts a job of two ranks."""

    def start_job(ending: Ending) -> subprocess.Popen[str]:
        script = [str(PROGRAM), str(tmp_path), ending.state, ending.handler, *ending.events]
        argv = ["--no-prefix", "--spares=0", *ending.options, sys.executable, *script]
        if request.param == "two hosts":
            two = request.getfixturevalue("two")
            return two.start("h1", two.horarun("-H", "h1:1,h2:1", *argv))
        return launched.start("-np=2", *argv, text=True).process

    return start_job


def check(job: subprocess.Popen[str], ending: Ending) -> None:
    try:
        out, err = job.communicate(timeout=TIMEOUT_S)
    finally:
        job.kill()
    saved = "" if ending.saved_step is None else f"saved step {ending.saved_step}\n"
    assert (job.returncode, out) == (ending.status, saved), err
    if ending.message:
        assert re.search(ending.message, err), err
    else:
        assert not re.search("^hora: rank", err, re.MULTILINE), err


@pytest.mark.parametrize("name", ENDINGS)
def test_exit_status_follows_the_table_of_endings(start, name):
    check(start(ENDINGS[name]), ENDINGS[name])


@pytest.mark.parametrize("start", ["one host"], indirect=True)
def test_rank_0_saves_for_longer_than_its_peer_can_wait(start):
    events = ["01:start:meet", "0:5:return", "0:end:outlast peer"]
    options = ("--min-np=1", "--start-timeout=4", "--elastic-timeout=5")
    ending = ENDINGS["rank 0 returns"]._replace(events=events, options=options)
    check(start(ending), ending)


def test_signal_to_the_launcher_ends_the_job_although_the_handlers_exit_with_0(start, tmp_path):
    ending = Ending(["01:5:pause"], 143, None, "ranks 0.1: exit 0")
    job = start(ending)
    wait_until(lambda: len(list(tmp_path.glob("?.5"))) == 2, "step 5", TIMEOUT_S)
    job.send_signal(signal.SIGTERM)
    check(job, ending)


@pytest.mark.parametrize(
    ("hosts", "event"),
    [("h2:2", "0:5:lose host"), ("h2:1,h1:1", "0:end:lose host")],
    ids=["the only host", "after the last step"],
)
def test_job_fails_if_it_cannot_continue_without_a_lost_host(two, tmp_path, hosts, event):
    script = [str(PROGRAM), str(tmp_path), "object", "exit", event]
    job = two.start("h1", two.horarun("-H", hosts, "--min-np=1", sys.executable, *script))
    check(job, Ending([event], 69, None, "h2 is lost"))
