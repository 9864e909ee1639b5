"""The end of a job: exit codes, signals, root causes, and the cleanup of all processes."""

from __future__ import annotations

import os
import select
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs import pidfd
from support.jobs.launched import (
    DEADLINE_S,
    HORARUN,
    environment,
    launcher_processes,
    wait_until_gone,
)
from support.jobs.waiting import wait_until

# Each rank starts a child and a grandchild, the latter in its own session. All of them print their
# pids and block forever.
FAMILY = """
import os, subprocess, sys
child = subprocess.Popen([sys.executable, "-c", '''
import os, subprocess, sys
far = subprocess.Popen(["sleep", "1000"], start_new_session=True)
print("pid", far.pid)
print("pid", os.getpid())
sys.stdout.flush()
far.wait()
'''])
print("rank is pid", os.getpid())
child.wait()
"""
PAUSE = "import os, signal; print('pid', os.getpid()); signal.pause()"


def python(code: str) -> tuple[str, ...]:
    return ("--", sys.executable, "-c", code)


def test_success_is_silent(launch):
    assert launch("-np", "2", "true") == (0, [], "")


@pytest.mark.parametrize("code", [1, 2, 77, 255])
def test_job_exits_with_the_code_of_the_failed_rank(launch, code):
    got, _, err = launch("-np", "3", "sh", "-c", f"[ $RANK != 1 ] || exit {code}")
    assert got == code
    assert "rank 1 (pid " in err
    assert f") exited with code {code}\n" in err
    assert err.splitlines()[-1].startswith("hora: ")
    assert f"rank 1: exit {code}" in err.splitlines()[-1]


def test_killed_rank_is_named_and_the_others_are_terminated(start):
    job = start("-np", "3", "--grace-period", "0.2", *python(PAUSE))
    pids = job.rank_pids(3)
    os.kill(pids[1], signal.SIGKILL)
    code, err = job.end()
    assert code == 128 + signal.SIGKILL
    assert f"rank 1 (pid {pids[1]}) was killed by SIGKILL" in err
    assert "memory" in err
    assert "ranks 0,2: SIGTERM from the launcher; rank 1: SIGKILL" in err
    wait_until_gone(pids)


# Rank 1 dies of a signal in the first attempt. Rank 0 prints its error only when the launcher
# terminates it, which is after the launcher has reported rank 1.
LATE_ERROR = """
import os, resource, signal, sys
if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0":
    sys.exit(0)
if os.environ["RANK"] == "1":
    open("go").read()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.raise_signal(signal.Signals[sys.argv[1]])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
open("go", "w").close()
signal.sigwait([signal.SIGTERM])
raise ValueError("the peer is gone")
"""


@pytest.mark.parametrize(
    ("name", "hint", "flags"),
    [
        ("SIGKILL", "memory", []),
        ("SIGBUS", "full /dev/shm", []),
        ("SIGKILL", "memory", ["--max-restarts=1"]),
    ],
)
@pytest.mark.allow_stderr("ValueError: the peer is gone")
def test_hint_about_a_signal_follows_the_tracebacks(launch, fifo_folder, name, hint, flags):
    _, _, err = launch(
        "-np", "2", "--grace-period", "2", *flags, *python(LATE_ERROR), name, cwd=fifo_folder
    )
    before, after = err.split("ValueError: the peer is gone")
    assert f"was killed by {name}" in before
    assert hint not in before
    assert after.count(hint) == 1
    assert after.splitlines()[-1].startswith("hora: rank 1 (pid ")


def test_other_ranks_get_the_grace_period_to_print_their_errors(launch, tmp_path):
    code = f"""{Path(pidfd.__file__).read_text()}
import os, select, sys
if os.environ["RANK"] == "1":
    open("pid", "w").write(str(os.getpid()))
    open("go").read()
    sys.exit(3)
pidfd = pidfd_open(int(open("pid").read()))
open("go", "w").close()
select.select([pidfd], [], [])
sys.stderr.write("my own error")
sys.exit(3)
"""
    os.mkfifo(tmp_path / "pid")
    os.mkfifo(tmp_path / "go")
    code, _, err = launch("-np", "2", "--grace-period", "15", *python(code), cwd=tmp_path)
    assert code == 3
    assert "[0]! my own error" in err
    assert "ranks 0-1: exit 3" in err


# Rank 1 exits with code 3. Rank 0 runs the appended code once the launcher has reaped rank 1.
AFTER_RANK_1 = """
import os, signal, sys
if os.environ["RANK"] == "1":
    open("pid", "w").write(str(os.getpid()))
    open("go").read()
    sys.exit(3)
pid = int(open("pid").read())
open("go", "w").close()
try:
    while True:
        os.kill(pid, 0)
        os.sched_yield()
except ProcessLookupError:
    pass
"""


@pytest.fixture
def fifo_folder(tmp_path):
    os.mkfifo(tmp_path / "pid")
    os.mkfifo(tmp_path / "go")
    return tmp_path


def test_killed_rank_is_the_root_cause_even_if_a_peer_exits_first(launch, fifo_folder):
    # A killed process closes its sockets first, and may be preempted before it exits.
    code = AFTER_RANK_1 + "os.kill(os.getpid(), signal.SIGKILL)"
    got, _, err = launch("-np", "2", *python(code), cwd=fifo_folder)
    assert got == 128 + signal.SIGKILL
    assert "rank 0 (pid " in err.splitlines()[0]
    assert "was killed by SIGKILL" in err.splitlines()[0]
    assert "rank 0: SIGKILL; rank 1: exit 3" in err


def test_waiting_rank_is_not_the_root_cause_when_two_ranks_are_late(launch):
    code = """
import signal, hora, numpy
hora.init()
if hora.rank() in (1, 3):
    signal.pause()
hora.allreduce(numpy.ones(1))
"""
    options = ("-np", "4", "--stall-warning", "0.3", "--stall-abort", "2", "--grace-period", "1")
    got, _, err = launch(*options, *python(code))
    assert "ranks 1, 3 never submitted" in err
    first = next(line for line in err.splitlines() if line.startswith("hora: rank"))
    assert first.startswith("hora: rank 1 (pid ") and "caused the other ranks to fail" in first, err
    assert "exited with code" not in err
    assert got == 128 + signal.SIGTERM


def test_an_interrupt_after_a_failure_does_not_hide_it(launch, fifo_folder):
    code = AFTER_RANK_1 + "os.kill(os.getppid(), signal.SIGINT); signal.pause()"
    got, _, err = launch("-np", "2", *python(code), cwd=fifo_folder)
    assert got == 3
    assert ") exited with code 3\n" in err


def test_a_rank_that_ignores_sigterm_is_killed(start):
    code = """
import os, signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("pid", os.getpid())
signal.pause()
"""
    job = start("-np", "2", "--grace-period", "0.2", *python(code))
    os.kill(job.rank_pids(2)[1], signal.SIGSEGV)
    code, err = job.end()
    assert code == 128 + signal.SIGSEGV
    assert "was killed by SIGSEGV" in err
    assert "rank 0: SIGKILL from the launcher" in err


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signals_are_forwarded_once(start, signum):
    code = f"""
import signal, sys
def stop(signum, frame):
    print("received", signum)
    sys.exit(0)
signal.signal({int(signum)}, stop)
print("ready")
signal.pause()
"""
    job = start("-np", "2", *python(code))
    job.wait_for(2, "ready")
    job.process.send_signal(signum)
    code, err = job.end()
    assert code == 128 + signum
    assert sum("received" in line for line in job.lines) == 2
    assert f"received {signum.name}" in err


# The ranks wait in a library function that takes no lock. In Event.wait, for example, an interrupt
# sometimes causes "RuntimeError: release unlocked lock".
INTERRUPTED = """
import os, selectors, sys, traceback
rank = int(os.environ["RANK"])
def with_torch_prefix(*error):
    for line in "".join(traceback.format_exception(*error)).splitlines():
        print(f"[rank{rank}]: {line}", file=sys.stderr)
def train():
    print("ready"), [*map(selectors.SelectSelector().select, [0.01] * 10**5)]
def evaluate():
    print("ready"), [*map(selectors.SelectSelector().select, [0.01] * 10**5)]
if rank == 1:
    sys.excepthook = with_torch_prefix
try:
    train() if rank < 2 else evaluate()
finally:
    if rank == 3:
        raise OSError("cannot save")
"""


def test_an_interrupt_shows_places_instead_of_tracebacks(start):
    job = start("-np", "4", *python(INTERRUPTED))
    job.wait_for(4, "ready")
    job.process.send_signal(signal.SIGINT)
    code, err = job.end()
    assert code == 128 + signal.SIGINT
    assert "hora: ranks 0-1: interrupted in train at <string>:8\n" in err
    assert "hora: ranks 2-3: interrupted in evaluate at <string>:10\n" in err
    assert "KeyboardInterrupt" not in err
    assert "[3]! OSError: cannot save" in err
    # Since Python 3.13, a traceback includes the source line of `python -c`.
    assert len(err.splitlines()) == (8 if sys.version_info >= (3, 13) else 7), err


def test_verbose_shows_the_tracebacks_of_an_interrupt(start):
    job = start("-np", "1", "--verbose", *python(INTERRUPTED))
    job.wait_for(1, "ready")
    job.process.send_signal(signal.SIGINT)
    assert "[0]! KeyboardInterrupt" in job.end()[1]


def test_second_interrupt_kills_at_once(start):
    code = """
import signal
signal.signal(signal.SIGINT, lambda *_: print("received"))
print("ready")
while True:
    signal.pause()
"""
    job = start("-np", "2", "--grace-period", "1000", *python(code))
    job.wait_for(2, "ready")
    job.process.send_signal(signal.SIGINT)
    job.wait_for(2, "received")
    job.process.send_signal(signal.SIGINT)
    code, err = job.end()
    assert code == 128 + signal.SIGINT
    assert "ranks 0-1: SIGKILL from the launcher" in err


def test_user_signals_are_forwarded_without_ending_the_job(start):
    code = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
print("ready")
signal.sigwait({signal.SIGUSR1})
print("received")
"""
    job = start("-np", "2", *python(code))
    job.wait_for(2, "ready")
    job.process.send_signal(signal.SIGUSR1)
    code, err = job.end()
    assert (code, err) == (0, "")
    assert sum("received" in line for line in job.lines) == 2


def test_nohup_is_respected():
    code = """
import signal, sys
from hora.launch.cli import main
signal.signal(signal.SIGHUP, signal.SIG_IGN)
sys.exit(main(["-np", "1", "sh", "-c", "kill -HUP $PPID; echo alive"]))
"""
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=environment(),
        capture_output=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, b"[0] alive\n")


@pytest.mark.parametrize("victim", [0, 1], ids=["supervisor", "job"])
def test_killing_the_launcher_leaves_no_descendant(start, victim):
    job = start("-np", "2", *python(FAMILY))
    pids = [int(pid) for pid in job.wait_for(6, "pid ")]
    launcher = launcher_processes(job.process.pid)
    os.kill(launcher[victim], signal.SIGKILL)
    wait_until_gone(pids + launcher)


def test_a_killed_rank_leaves_no_descendant(start):
    job = start("-np", "2", "--grace-period", "0.2", *python(FAMILY))
    pids = [int(pid) for pid in job.wait_for(6, "pid ")]
    os.kill(int(job.wait_for(2, "rank is pid ")[0]), signal.SIGKILL)
    assert job.end()[0] == 128 + signal.SIGKILL
    wait_until_gone(pids)


def test_orphans_of_a_successful_rank_are_terminated(start):
    code = """
import subprocess
left = subprocess.Popen(["sleep", "1000"], start_new_session=True)
print("pid", left.pid)
"""
    job = start("-np", "2", "--grace-period", "0.2", *python(code))
    pids = [int(pid) for pid in job.wait_for(2, "pid ")]
    assert job.end() == (0, "")
    wait_until_gone(pids)


def test_stopped_rank_is_killed_too(start):
    job = start("-np", "2", "--grace-period", "0.2", *python(PAUSE))
    pids = job.rank_pids(2)
    os.kill(pids[0], signal.SIGSTOP)
    os.kill(pids[1], signal.SIGABRT)
    assert job.end()[0] == 128 + signal.SIGABRT
    wait_until_gone(pids)


def test_unexecutable_command_exits_with_126(launch, tmp_path):
    broken = tmp_path / "broken"
    broken.write_text("no interpreter line\n")
    broken.chmod(0o755)
    code, _, err = launch("-np", "2", str(broken))
    assert code == 126
    assert "rank 0 could not be started" in err
    assert "Exec format error" in err


def test_children_that_predate_the_launcher_are_not_killed():
    script = f"sleep 1000 & echo $!; exec {shlex.join(HORARUN)} -np 1 true"
    done = subprocess.Popen(["sh", "-c", script], env=environment(), stdout=subprocess.PIPE)
    sleeper = int(done.stdout.readline())
    assert done.wait(DEADLINE_S) == 0
    done.stdout.close()
    os.kill(sleeper, signal.SIGTERM)  # raises if the launcher has killed it
    wait_until_gone([sleeper])


def test_an_idle_launcher_does_not_wake_up(start):
    job = start("-np", "2", *python(PAUSE))
    job.rank_pids(2)
    launcher = launcher_processes(job.process.pid)
    before = [context_switches(pid) for pid in launcher]
    select.select([], [], [], 0.5)  # the interval in which the launcher must stay idle
    after = [context_switches(pid) for pid in launcher]
    assert all(b - a <= 3 for a, b in zip(before, after, strict=True))
    job.process.send_signal(signal.SIGTERM)
    assert job.end()[0] == 128 + signal.SIGTERM


def context_switches(pid: int) -> int:
    """Returns the number of voluntary context switches of the process."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("voluntary_ctxt_switches"):
            return int(line.split()[1])
    raise AssertionError(f"/proc/{pid}/status does not count context switches")


def state_of(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def wait_for_state(pids: list[int], stopped: bool) -> None:
    wait_until(lambda: all((state_of(pid) == "T") == stopped for pid in pids), f"{stopped=}")


def test_ctrl_z_stops_the_ranks_and_fg_resumes_them(start):
    job = start("-np", "2", *python(PAUSE))
    pids = [job.process.pid, *job.rank_pids(2)]
    job.process.send_signal(signal.SIGTSTP)
    wait_for_state(pids, stopped=True)
    job.process.send_signal(signal.SIGCONT)
    wait_for_state(pids, stopped=False)
    job.process.send_signal(signal.SIGINT)
    assert job.end()[0] == 128 + signal.SIGINT


@pytest.mark.parametrize("call", ["breakpoint()", "input()"])
@pytest.mark.parametrize("rank", [0, 1])
def test_reading_stdin_on_a_rank_without_it_is_explained(launch, call, rank):
    script = f"import os\nif os.environ['RANK'] == '{rank}':\n    {call}\n    print('done')"
    code, _, err = launch("-np", "2", sys.executable, "-c", script)
    assert code == 1
    assert (f"hora: rank {rank} has no stdin for breakpoint() or input()" in err) == (rank == 1)
