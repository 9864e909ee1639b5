"""Detection of ranks that a signal has stopped, for which their peers would wait forever."""

from __future__ import annotations

from collections.abc import Iterable

from hora._internal.running_clock import RunningClock
from hora.launch.ranks.process_tree import stat_fields
from hora.launch.ranks.rank_process import RankProcess


class StoppedRankDetector:
    """Tracks how long each rank has been stopped. Main thread only; no method blocks."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.is_job_suspended = False  # the user stopped the whole job, as with Ctrl-Z
        self._clock = RunningClock(timeout_s / 8)
        self._since: dict[RankProcess, float] = {}

    def update(self, ranks: Iterable[RankProcess]) -> None:
        """Rescans the ranks. Call it on SIGCHLD, which is also sent when a child stops."""
        candidates = () if self.is_job_suspended else ranks
        stopped = {rank for rank in candidates if rank.is_running and _is_stopped(rank.pid)}
        now = self._clock.now()
        self._since = {rank: self._since.get(rank, now) for rank in stopped}

    def seconds_left(self) -> float | None:
        """Returns the time until the next check, or None if no rank is stopped."""
        left = [since + self.timeout_s - self._clock.now() for since in self._since.values()]
        return self._clock.limit(min(left, default=None))

    def pop_due(self) -> list[RankProcess]:
        """Removes and returns the ranks that are still stopped after the timeout."""
        due = self._clock.now() - self.timeout_s
        expired = [rank for rank, since in self._since.items() if since <= due]
        for rank in expired:
            del self._since[rank]
        return [rank for rank in expired if rank.is_running and _is_stopped(rank.pid)]


def _is_stopped(pid: int) -> bool:
    """Returns whether a signal has stopped the process. A debugger's stop does not count."""
    return stat_fields(pid)[:1] == ["T"]
