"""``horarun --adopt``: a job goes on when its launcher is killed, and the next one takes over."""

from __future__ import annotations

import os
import signal
import sys

import pytest
from launched import launcher_processes, wait_until_gone

RANK = """
import os, signal, sys
orders = {signal.SIGUSR1, signal.SIGUSR2}
signal.pthread_sigmask(signal.SIG_BLOCK, orders)
print("pid", os.getpid(), flush=True)
while signal.sigwait(orders) == signal.SIGUSR1:
    print("pid", os.getpid(), flush=True)
print("last words", flush=True)
sys.exit(7)
"""


@pytest.fixture
def horarun(start, tmp_path):
    def horarun(*options, folder=tmp_path):
        words = ("-np", "2", "--adopt", "--elastic-timeout", "20", *options)
        return start(*words, "--", sys.executable, "-c", RANK, cwd=folder)

    return horarun


def kill(job):
    job.process.kill()
    assert job.end()[0] == -signal.SIGKILL  # nobody keeps its output open


def adopted(job):
    assert job.process.stderr.readline() == b"hora: this horarun has adopted the job\n"
    return job


def test_the_same_processes_go_on_under_one_launcher_after_the_other(horarun):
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


def test_output_and_exit_code_wait_for_the_next_launcher(horarun):
    first = horarun()
    pids = first.rank_pids(2)
    kill(first)
    for pid in pids:
        os.kill(pid, signal.SIGUSR2)
    wait_until_gone(pids)
    second = horarun()
    code, err = second.end()
    assert (code, sorted(second.lines)) == (7, ["[0] last words", "[1] last words"])
    assert "ranks 0-1: exit 7" in err


def test_a_job_that_nobody_adopts_ends(horarun):
    job = horarun("--elastic-timeout", "0.2")
    pids = job.rank_pids(2) + launcher_processes(job.process.pid)
    kill(job)
    wait_until_gone(pids)


def test_no_job_is_taken_from_a_launcher_that_lives(horarun, tmp_path_factory):
    jobs = horarun(), horarun(folder=tmp_path_factory.mktemp("elsewhere"))
    assert jobs[0].rank_pids(2) != jobs[1].rank_pids(2)
    code, err = horarun().end()
    assert code == 2 and "its horarun lives" in err
    for job in jobs:
        job.process.send_signal(signal.SIGUSR2)
        assert job.end()[0] == 7


def test_the_new_launcher_ends_with_the_process_that_runs_the_job(horarun):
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
