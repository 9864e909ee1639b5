"""Detection of ranks that have been stopped for too long."""

from __future__ import annotations

import os
import signal
import subprocess
from types import SimpleNamespace

import pytest
from hora.launch.ranks.stopped_ranks import StoppedRankDetector


class Rank(SimpleNamespace):
    """A hashable stand-in for ``RankProcess``."""

    __hash__ = object.__hash__


@pytest.fixture
def rank():
    process = subprocess.Popen(["sleep", "60"])
    yield Rank(pid=process.pid, is_running=True)
    process.kill()
    process.wait()


def test_stopped_rank_is_due_after_the_timeout_unless_it_resumes(rank, monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr("time.monotonic", lambda: clock.now)
    ranks = [rank, Rank(pid=os.getpid(), is_running=True)]
    detector = StoppedRankDetector(3.0)
    detector.update(ranks)
    assert detector.seconds_left() is None

    def stop():
        os.kill(rank.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, rank.pid, os.WSTOPPED)
        detector.update(ranks)

    def run_for(seconds):
        for _ in range(int(seconds / 0.25)):
            assert 0 < detector.seconds_left() < 0.5
            clock.now += 0.25

    stop()
    run_for(2)
    assert detector.pop_due() == []
    clock.now += 1000  # the launcher itself was stopped, which counts as 0.75 s
    assert detector.pop_due() == []
    run_for(0.25)
    assert detector.pop_due() == ranks[:1]
    assert detector.seconds_left() is None

    detector.update(ranks)
    run_for(3)
    os.kill(rank.pid, signal.SIGCONT)
    os.waitid(os.P_PID, rank.pid, os.WCONTINUED)
    assert detector.pop_due() == []  # it has resumed just in time

    detector.is_job_suspended = True  # Ctrl-Z
    stop()
    assert detector.seconds_left() is None
