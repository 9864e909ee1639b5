"""The discovery of jobs by ``hora status``, with sockets that have no rank behind them."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
from contextlib import ExitStack
from unittest.mock import Mock

import pytest
from hora.cli import status
from hora.cli.main import main
from hora.cli.status import jobs, other_jobs, processes
from hora.cli.status.jobs import Job, LocalRank


@pytest.fixture
def listen():
    """Returns a function that opens the socket of a rank, and returns the id of its job."""
    with ExitStack() as stack:

        def open_socket(size, rank, kind="status", job="", user=None, pid=None):
            job = job or secrets.token_hex(4)
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            fields = user or os.geteuid(), job, size, rank, pid or os.getpid()
            listener.bind(f"\0hora-{kind}.{'.'.join(map(str, fields))}")
            return job

        yield open_socket


def found_among(*ids):
    return [job for job in jobs.find_jobs(processes.own_processes()) if job.id in ids]


def test_jobs_of_other_users_and_further_rendezvous_of_a_job_are_ignored(listen):
    largest = listen(9000, 3)
    listen(9000, 2, job=largest)
    others = listen(2, 0), listen(9001, 0, user=os.geteuid() + 1), listen(9002, 0, job="\xff")
    (job,) = found_among(largest, *others)
    assert (job.id, [each.rank for each in job.local_ranks]) == (largest, [2, 3])


def test_process_that_does_not_hold_the_socket_is_not_a_rank(listen):
    """A rank in another container has this pid, or a rank that had it has left its socket."""
    assert found_among(listen(9000, 0, pid=os.getppid())) == []


def test_process_that_hides_its_descriptors_is_recognized_by_its_threads(listen, monkeypatch):
    job = listen(9000, 0)
    monkeypatch.setattr(processes.os, "readlink", Mock(side_effect=PermissionError))
    for threads, count in ({"python"}, 0), ({"python", "hora-reports"}, 1):
        monkeypatch.setattr(processes, "thread_names", Mock(return_value=threads))
        assert len(found_among(job)) == count


def test_rendezvous_of_a_running_job_belongs_to_that_job(listen):
    running = listen(9000, 5)
    waiting = listen(9001, 1, "rendezvous")
    (job,) = found_among(running, waiting)
    assert (job.id, job.is_starting, [each.rank for each in job.waiting]) == (running, False, [1])


def test_watch_does_not_follow_a_new_process_with_the_same_pid(monkeypatch):
    show = Mock()
    monkeypatch.setattr(status, "find_jobs", lambda _: [Job("0a1b2c3d", 1, (LocalRank(0, 7, ""),))])
    monkeypatch.setattr(status, "start_ticks", Mock(side_effect=[100, 100, 900]))
    monkeypatch.setattr(status, "_show", show)
    assert main(["status", "--watch", "--interval", "0.01"]) == 0
    assert show.call_count == 2


def test_elastic_job_without_a_group_is_not_mistaken_for_another_job(capsys):
    environment = {"HORA_BOOTSTRAP_FD": "3", "HORA_ELASTIC_TIMEOUT_SECONDS": "600"}
    environment |= {
        "RANK": "7002",
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "2",
        "WORLD_SIZE": "7004",
    }
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(["cat"], env=os.environ | environment, **pipes) as rank:
        # Popen can return before the kernel has filled /proc/PID/environ.
        rank.stdin.write(b"\n")
        rank.stdout.readline()
        assert main(["status", "--pid", str(rank.pid)]) == 1
    error = capsys.readouterr().err
    assert f"Process {rank.pid} (cat) belongs to an elastic job that has no group" in error
    assert error.startswith("hora status: Process ")
    assert "this host has no process for rank 7003. " in error
    assert "Gloo" not in error


def test_rank_that_has_left_its_group_is_not_starting(capsys):
    program = "from hora import runtime as r; r.init(); r.shutdown(); print(flush=True); input()"
    argv = [sys.executable, "-c", program]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
        rank.stdout.readline()
        assert main(["status", "--pid", str(rank.pid)]) == 1
        rank.stdin.write(b"\n")
    assert "has left its group and has not exited" in capsys.readouterr().err


@pytest.mark.parametrize(("value", "has_hint"), [("0", True), ("off", True), ("1", False)])
def test_starting_job_gets_the_hint_only_without_replace_gloo(value, has_hint, monkeypatch):
    files = {
        "maps": b"/libtorch_cpu.so",
        "environ": f"WORLD_SIZE=2\0HORA_REPLACE_GLOO={value}".encode(),
    }
    monkeypatch.setattr(other_jobs, "has_joined", lambda _: False)
    monkeypatch.setattr(other_jobs, "thread_names", lambda _: [])
    monkeypatch.setattr(other_jobs, "read_file", lambda _, name: files[name])
    text = other_jobs.describe_other_job([os.getpid()], None, set())
    assert "may still be starting" in text
    assert ("--replace-gloo" in text) == has_hint
