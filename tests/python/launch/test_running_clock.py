"""The clock that ignores the time during which the process was stopped."""

from __future__ import annotations

from types import SimpleNamespace

from hora._internal.running_clock import RunningClock


def test_clock_counts_neither_a_stop_nor_a_pause(monkeypatch):
    real = SimpleNamespace(now=100.0)
    monkeypatch.setattr("time.monotonic", lambda: real.now)
    clock = RunningClock(period_s=0.5)

    def read_after(seconds: float) -> float:
        real.now += seconds
        return clock.now()

    assert [read_after(0.5), read_after(0.75), read_after(3600)] == [0.5, 1.25, 2.25]
    clock.set_paused(True)
    assert read_after(0.5) == 2.25
    clock.set_paused(False)
    assert read_after(0.5) == 2.75
    assert [clock.limit(timeout) for timeout in (None, -1, 0.25, 30)] == [None, 0, 0.25, 0.5]
