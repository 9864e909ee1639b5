"""The policy that decides which hosts a job may use, and how long it waits for new hosts."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Set

_INITIAL_DELAY_S = 1.0
_MAX_DELAY_S = 60.0


class HostBackoff:
    """Tracks the failures of hosts by name. The delay before a retry doubles with every loss.

    A host is excluded for the rest of the job after ``max_failures`` failed ranks (None: never).
    ``timeout_s`` limits the wait for new hosts once no rank is left.
    """

    def __init__(self, timeout_s: float, max_failures: int | None = None) -> None:
        self.timeout_s = timeout_s
        self._max_failures = max_failures
        self.failures: Counter[str] = Counter()
        self.excluded: set[str] = set()
        self._finished: set[str] = set()
        self._delays: dict[str, float] = {}
        self._retry_times: dict[str, float] = {}
        self._deadline: float | None = None

    def record_loss(self, host: str) -> None:
        """Delays the next attempt on a host that was lost or could not be started."""
        if time.monotonic() > self._retry_times.get(host, 0.0) + 2 * _MAX_DELAY_S:
            self._delays.pop(host, None)  # the host has worked for a while
        delay_s = self._delays.get(host, _INITIAL_DELAY_S)
        self._retry_times[host] = time.monotonic() + delay_s
        self._delays[host] = min(2 * delay_s, _MAX_DELAY_S)

    def record_failures(self, host: str, count: int) -> bool:
        """Counts failed ranks. Returns True, and excludes the host, if they reach the limit."""
        self.failures[host] += count
        if self._max_failures is None or self.failures[host] < self._max_failures:
            return False
        self.excluded.add(host)
        return True

    def record_finished(self, host: str) -> None:
        """Blocks a host whose ranks have exited, until discovery drops it and lists it again."""
        self._finished.add(host)

    def record_discovered(self, hosts: Set[str]) -> None:
        """Records the latest output of the discovery script."""
        self._finished &= hosts

    def may_start(self, host: str) -> bool:
        """Returns whether ranks may be started on ``host`` now."""
        is_blocked = host in self._finished or host in self.excluded
        return not is_blocked and time.monotonic() >= self._retry_times.get(host, 0.0)

    def start_waiting(self) -> None:
        """Starts the wait for new hosts, unless it has already started."""
        self._deadline = self._deadline or time.monotonic() + self.timeout_s

    def stop_waiting(self) -> None:
        """Ends the wait for new hosts."""
        self._deadline = None

    def seconds_left(self) -> float | None:
        """Returns the time until the wait for new hosts times out, or None if there is no wait."""
        return None if self._deadline is None else max(0.0, self._deadline - time.monotonic())
