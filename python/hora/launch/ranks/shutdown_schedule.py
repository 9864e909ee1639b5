"""The timed steps by which a job shuts down."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

Step = tuple[float, Callable[[], None]]  # a delay in seconds, and the action that follows it


class ShutdownSchedule:
    """A queue of timed steps. Not thread-safe; never blocks."""

    def __init__(self) -> None:
        self._steps: deque[tuple[float, Callable[[], None]]] = deque()  # with their due times

    def plan(self, *steps: Step) -> None:
        """Replaces the pending steps. Each delay counts from the previous step."""
        self._steps.clear()
        due = time.monotonic()
        for delay_s, action in steps:
            due += delay_s
            self._steps.append((due, action))

    def cancel(self) -> None:
        """Removes the pending steps."""
        self._steps.clear()

    @property
    def is_pending(self) -> bool:
        """Whether a step has yet to run."""
        return bool(self._steps)

    def seconds_left(self) -> float | None:
        """Returns the time until the next step, or None if there is none."""
        return max(0.0, self._steps[0][0] - time.monotonic()) if self._steps else None

    def tick(self) -> None:
        """Removes and runs the next step if it is due."""
        if self.seconds_left() == 0:
            _, action = self._steps.popleft()
            action()
