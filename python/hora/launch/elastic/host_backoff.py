"""When hosts that were lost are tried again, and how long a job waits without any: decisions."""

from __future__ import annotations

import time
from collections.abc import Set

_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 60.0


class Absences:
    """Of a job whose hosts a script names. The pause before a host's next try doubles each time."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._pauses: dict[str, float] = {}
        self._next_tries: dict[str, float] = {}
        self._spent: set[str] = set()
        self._deadline: float | None = None

    def lose(self, host: str) -> None:
        """It is gone, or could not be used."""
        if time.monotonic() > self._next_tries.get(host, 0.0) + 2 * _LONGEST_PAUSE_S:
            self._pauses.pop(host, None)  # it has worked for a while
        pause = self._pauses.get(host, _FIRST_PAUSE_S)
        self._next_tries[host] = time.monotonic() + pause
        self._pauses[host] = min(2 * pause, _LONGEST_PAUSE_S)

    def spend(self, host: str) -> None:
        """Its ranks have ended: it gets no others until it is named anew."""
        self._spent.add(host)

    def hear_names(self, hosts: Set[str]) -> None:
        """Those that the script names now."""
        self._spent &= hosts

    def may_try(self, host: str) -> bool:
        """Whether its pause is over."""
        return host not in self._spent and time.monotonic() >= self._next_tries.get(host, 0.0)

    def wait(self) -> None:
        """No rank is left."""
        self._deadline = self._deadline or time.monotonic() + self.timeout_s

    def stop_waiting(self) -> None:
        """There are ranks again, or the job ends."""
        self._deadline = None

    def seconds_left(self) -> float | None:
        """Until the job gives up; None: it does not wait."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())
