"""The policy that decides which hosts a job may use."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Set

from hora.launch.options.hosts import Host

_INITIAL_DELAY_S = 1.0
_MAX_DELAY_S = 60.0


class HostBackoff:
    """Tracks the failures of hosts by name. The delay before a retry doubles with every loss.

    A host is excluded for the rest of the job after ``max_failures`` failed ranks (None: never).
    """

    def __init__(self, max_failures: int | None) -> None:
        self._max_failures = max_failures
        self.failures: Counter[str] = Counter()
        self.excluded: set[str] = set()
        self._finished: set[str] = set()
        self._delays: dict[str, float] = {}
        self._retry_times: dict[str, float] = {}
        self._tries: Counter[str] = Counter()  # as the replacement of a lost host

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

    def choose_replacement(self, hosts: Iterable[Host]) -> Host | None:
        """Returns each of ``hosts`` in turn, including the lost ones, or None for now."""
        ready = [host for host in hosts if self.may_start(host.name)]
        if not ready:
            return None
        host = min(ready, key=lambda host: (self._tries[host.name], self.failures[host.name]))
        self._tries[host.name] += 1
        return host
