"""The timed steps by which a job shuts down."""

from __future__ import annotations

import time
from collections import deque
from enum import Enum


class Step(Enum):
    """An action of the shutdown."""

    REPORT_ROOT_CAUSE = "report the root cause"
    GIVE_UP_RESTART = "stop waiting for the hosts of a restart"
    TERMINATE = "SIGTERM"
    KILL = "SIGKILL"
    ABANDON = "stop waiting"


class ShutdownSchedule:
    """A queue of timed steps. Not thread-safe; never blocks."""

    def __init__(self) -> None:
        self._steps: deque[tuple[float, Step]] = deque()

    def plan(self, *steps: tuple[float, Step]) -> None:
        """Replaces the pending steps. Each delay, in seconds, counts from the previous step."""
        self._steps.clear()
        due = time.monotonic()
        for delay_s, step in steps:
            due += delay_s
            self._steps.append((due, step))

    def seconds_left(self) -> float | None:
        """Returns the time until the next step, or None if there is none."""
        return max(0.0, self._steps[0][0] - time.monotonic()) if self._steps else None

    def pop_due(self) -> Step | None:
        """Removes and returns the next step if it is due."""
        if self._steps and self._steps[0][0] <= time.monotonic():
            return self._steps.popleft()[1]
        return None
