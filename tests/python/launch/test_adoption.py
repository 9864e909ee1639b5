"""``horarun --adopt``: a job survives its launcher, and a new launcher takes it over."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest
from support.jobs.launched import Launch, environment, launcher_processes, wait_until_gone

RANK = """
import os, signal, sys
signals = {signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
print("pid", os.getpid(), flush=True)
while signal.sigwait(signals) == signal.SIGUSR1:
    print("pid", os.getpid(), flush=True)
print("exiting", flush=True)
sys.exit(7)
"""
# A signal that another thread receives interrupts no system call of the main thread. Neither does
# one that arrives just before the call.
THREADED_LAUNCHER = """
import os, signal, sys, threading
from hora.launch.supervisor.adoption import adopt
def signal_this_thread():
    os.read(0, 1)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGUSR1})
    signal.raise_signal(signal.SIGUSR1)
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
threading.Thread(target=signal_this_thread, daemon=True).start()
sys.exit(adopt(sys.argv[1:]))
"""


@pytest.fixture
def horarun(start, tmp_path):
    def horarun(*options, folder=tmp_path):
        argv = ("-np", "2", "--adopt", "--elastic-timeout", "20", *options)
        return start(*argv, "--", sys.executable, "-c", RANK, cwd=folder)

    return horarun


def kill(job):
    job.process.kill()
    assert job.end()[0] == -signal.SIGKILL  # the job must not keep the old launcher's pipes open


def adopted(job):
    assert job.process.stderr.readline() == b"hora: this horarun has adopted the job\n"
    return job


def test_ranks_survive_repeated_adoption(horarun):
    job = horarun()
    pids = job.rank_pids(2)
    for _ in range(2):
        kill(job)
        job = adopted(horarun())
        job.process.send_signal(signal.SIGUSR1)
        assert job.rank_pids(2) == pids
    job.process.terminate()
    assert job.end()[0] == 128 + signal.SIGTERM
    wait_until_gone(pids)


def test_signal_that_interrupts_no_system_call_is_forwarded(horarun, tmp_path):
    first = horarun()
    pids = first.rank_pids(2)
    kill(first)
    argv = [sys.executable, "-c", THREADED_LAUNCHER, sys.executable, "-c", RANK]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(argv, cwd=tmp_path, env=environment(), bufsize=0, **pipes) as process:
        try:
            job = adopted(Launch(process))
            process.send_signal(signal.SIGUSR1)  # its result shows that the handlers are installed
            job.wait_for(2, "pid ")
            process.stdin.write(b"\n")
            job.wait_for(4, "pid ")
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGKILL)


def test_output_and_exit_code_wait_for_the_next_launcher(horarun):
    first = horarun()
    pids = first.rank_pids(2)
    kill(first)
    for pid in pids:
        os.kill(pid, signal.SIGUSR2)
    wait_until_gone(pids)
    second = horarun()
    code, err = second.end()
    assert (code, sorted(second.lines)) == (7, ["[0] exiting", "[1] exiting"])
    assert "ranks 0-1: exit 7" in err


def test_job_ends_if_it_is_not_adopted_in_time(horarun):
    job = horarun("--elastic-timeout", "0.2")
    pids = job.rank_pids(2) + launcher_processes(job.process.pid)
    kill(job)
    wait_until_gone(pids)


def test_job_with_a_live_launcher_cannot_be_adopted(horarun, tmp_path_factory):
    jobs = horarun(), horarun(folder=tmp_path_factory.mktemp("elsewhere"))
    assert jobs[0].rank_pids(2) != jobs[1].rank_pids(2)
    code, err = horarun().end()
    assert code == 2 and "its horarun is alive" in err
    for job in jobs:
        job.process.send_signal(signal.SIGUSR2)
        assert job.end()[0] == 7


def test_adopting_launcher_exits_when_the_job_is_killed(horarun):
    first = horarun()
    pids = first.rank_pids(2)
    _, inner = launcher_processes(first.process.pid)
    kill(first)
    second = adopted(horarun())
    os.kill(inner, signal.SIGKILL)
    code, err = second.end()
    assert code == 128 + signal.SIGKILL and "was killed" in err
    wait_until_gone(pids)


def test_only_ranks_of_horarun_can_be_adopted(horarun):
    code, err = horarun("--mpi").end()
    assert code == 2 and "--adopt is for ranks that horarun starts" in err
