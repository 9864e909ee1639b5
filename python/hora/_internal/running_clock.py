"""A clock for timeouts that ignores the time during which this process was stopped."""

from __future__ import annotations

import time


class RunningClock:
    """Counts at most two periods between two readings. Not thread-safe.

    While a timeout is pending, the owner must read the clock once per period; ``limit`` shortens
    its waits accordingly. A longer gap means that the process was stopped or starved.
    """

    def __init__(self, period_s: float = 0.5) -> None:
        self.period_s = period_s
        self._is_paused = False
        self._last_reading = time.monotonic()
        self._elapsed_s = 0.0

    def now(self) -> float:
        """Returns the seconds for which this process has run since the clock was created."""
        previous, self._last_reading = self._last_reading, time.monotonic()
        if not self._is_paused:
            self._elapsed_s += min(self._last_reading - previous, 2 * self.period_s)
        return self._elapsed_s

    def set_paused(self, is_paused: bool) -> None:
        """Stops or restarts the clock, as when the user suspends or resumes the ranks."""
        self.now()
        self._is_paused = is_paused

    def limit(self, timeout_s: float | None) -> float | None:
        """Returns how long the owner may wait for a timeout. None stands for no timeout."""
        return None if timeout_s is None else min(max(0.0, timeout_s), self.period_s)
