"""Finds ranks that were stopped and do not go on: others would wait for them in vain."""

from __future__ import annotations

import time
from collections.abc import Iterable
from pathlib import Path

from hora.launch.ranks.rank_process import RankProcess


class StoppedRankDetector:
    """Knows who has been stopped, and since when. Main thread only; nothing blocks."""

    def __init__(self, limit_s: float) -> None:
        self.limit_s = limit_s
        self.is_wanted = False  # somebody has stopped the whole job, and will let it go on
        self._since: dict[RankProcess, float] = {}

    def look(self, ranks: Iterable[RankProcess]) -> None:
        """Called when the kernel tells of children, of one that was stopped, too."""
        looked_at = () if self.is_wanted else ranks
        stopped = {rank for rank in looked_at if rank.is_running and _is_stopped(rank.pid)}
        now = time.monotonic()
        self._since = {rank: self._since.get(rank, now) for rank in stopped}

    def seconds_left(self) -> float | None:
        """Until one of them has had its time; None while there is none."""
        left = [since + self.limit_s - time.monotonic() for since in self._since.values()]
        return max(0.0, min(left)) if left else None

    def pop_due(self) -> list[RankProcess]:
        """Removes and returns those that still stand there after the time."""
        due = time.monotonic() - self.limit_s
        found = [rank for rank, since in self._since.items() if since <= due]
        for rank in found:
            del self._since[rank]
        return [rank for rank in found if rank.is_running and _is_stopped(rank.pid)]


def _is_stopped(pid: int) -> bool:
    """By a signal; a debugger's hold is another state."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
    except (OSError, IndexError):
        return False
