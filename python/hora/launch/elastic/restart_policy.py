"""How an elastic job outlives ranks that fail: decisions, without processes."""

from __future__ import annotations

import time
from collections import Counter

from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.worker_group import Rank

_MAX_EARLY_EXITS = 3
_EARLY_EXIT_S = 60.0  # after the start of a process


class RestartPolicy:
    """Remembers what was outlived since the ranks last met. Main thread only.

    A place whose processes fail again and again, soon and before they have worked, stays empty.
    """

    def __init__(self, elastic: ElasticSpec) -> None:
        self._elastic = elastic
        self._started: dict[int, float] = {}
        self._early_ends: Counter[int] = Counter()
        self._groups = 0
        self._outlived: list[Rank] = []

    def take_outlived(self) -> list[Rank]:
        """The members that failed and without whom the others have not gone on."""
        outlived, self._outlived = self._outlived, []
        return outlived

    def started(self, rank: Rank) -> None:
        """A process has taken this place."""
        self._started[rank.rank] = time.monotonic()

    def replaces(self, rank: Rank) -> bool:
        """Whether another process is to take the place of this one, which has failed."""
        if rank.is_member:
            self._outlived.append(rank)
        if rank.exit_report.has_worked or time.monotonic() - self._started[rank.rank] > _EARLY_EXIT_S:
            self._early_ends[rank.rank] = 0
        self._early_ends[rank.rank] += 1
        return self._early_ends[rank.rank] < _MAX_EARLY_EXITS

    @property
    def was_killed(self) -> bool:
        """Whether one of those did not fail by itself: where it has, it would do so again."""
        return any((rank.exit_code or 0) < 0 for rank in self._outlived)

    def is_enough(self, ranks: int) -> bool:
        """Whether so many can go on, or may wait for others."""
        return ranks >= self._elastic.min_size or self._elastic.script is not None

    def go_on(self) -> bool:
        """The ranks form another group; whether they may."""
        self._outlived = []
        self._groups += 1
        limit = self._elastic.reset_limit
        return limit is None or self._groups <= limit
