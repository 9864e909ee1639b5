"""The choice of a host for the ranks of a lost one, in a job that restarts all ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from hora.launch.elastic.host_backoff import HostBackoff
from hora.launch.options.hosts import Host


class HostReplacement:
    """Tries the listed ``hosts`` in turn, including the lost ones. Main thread only; no I/O."""

    def __init__(self, hosts: Sequence[Host], backoff: HostBackoff) -> None:
        self._hosts = hosts
        self._backoff = backoff
        self._tries: Counter[str] = Counter()

    def choose(self, slots: int, used: Collection[str]) -> Host | None:
        """Returns a host with ``slots`` whose name is not in ``used``, or None for now."""
        free = [host for host in self._hosts if host.name not in used and host.slots >= slots]
        ready = [host for host in free if self._backoff.may_start(host.name)]
        if not ready:
            return None
        failures = self._backoff.failures
        host = min(ready, key=lambda host: (self._tries[host.name], failures[host.name]))
        self._tries[host.name] += 1
        return host
