"""Which ranks of an elastic job were stopped for too long."""

from __future__ import annotations

import os
import signal
import subprocess
from types import SimpleNamespace

import pytest
from hora.launch.ranks.stopped_ranks import StoppedRankDetector


class Rank(SimpleNamespace):
    """May be a key."""

    __hash__ = object.__hash__


@pytest.fixture
def rank():
    process = subprocess.Popen(["sleep", "60"])
    yield Rank(pid=process.pid, is_running=True)
    process.kill()
    process.wait()


def test_who_is_stopped_has_some_time_to_go_on(rank, monkeypatch):
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr("hora.launch.ranks.stopped_ranks.time.monotonic", lambda: clock.now)
    ranks = [rank, Rank(pid=os.getpid(), is_running=True)]
    standstill = StoppedRankDetector(3.0)
    standstill.look(ranks)
    assert standstill.seconds_left() is None

    def stop():
        os.kill(rank.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, rank.pid, os.WSTOPPED)
        standstill.look(ranks)

    stop()
    assert standstill.seconds_left() == 3.0
    clock.now += 2
    assert standstill.pop_due() == []
    clock.now += 1
    assert standstill.pop_due() == ranks[:1]
    assert standstill.seconds_left() is None

    standstill.look(ranks)
    clock.now += 3
    os.kill(rank.pid, signal.SIGCONT)
    os.waitid(os.P_PID, rank.pid, os.WCONTINUED)
    assert standstill.pop_due() == []  # it goes on just in time

    standstill.is_wanted = True  # Ctrl-Z
    stop()
    assert standstill.seconds_left() is None
