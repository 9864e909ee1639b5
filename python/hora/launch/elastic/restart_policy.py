"""The policy that decides which failed ranks of an elastic job are restarted."""

from __future__ import annotations

import time
from collections import Counter

from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.worker_group import Rank

_MAX_EARLY_EXITS = 3
_EARLY_EXIT_S = 60.0  # an exit this soon after the start counts as early


class RestartPolicy:
    """Tracks failures and resets (starts of a new generation). Main thread only.

    A slot stays empty once its processes repeatedly fail early and without making progress.
    """

    def __init__(self, elastic: ElasticSpec) -> None:
        self._elastic = elastic
        self._start_times: dict[int, float] = {}
        self._early_exits: Counter[int] = Counter()
        self._resets = 0
        self.unrecovered: list[Rank] = []  # the members that have failed in this generation

    def record_start(self, rank: Rank) -> None:
        """Records the start time of a process."""
        self._start_times[rank.slot] = time.monotonic()

    def record_failure(self, rank: Rank) -> bool:
        """Records a failure. Returns whether the slot should be restarted."""
        if rank.is_member and rank.exit_code != 0:
            self.unrecovered.append(rank)
        lifetime_s = time.monotonic() - self._start_times[rank.slot]
        if rank.exit_report.made_progress or lifetime_s > _EARLY_EXIT_S:
            self._early_exits[rank.slot] = 0
        self._early_exits[rank.slot] += 1
        return not self.is_abandoned(rank.slot)

    def is_abandoned(self, slot: int) -> bool:
        """Returns whether the slot stays empty, because too many of its processes exited early."""
        return self._early_exits[slot] >= _MAX_EARLY_EXITS

    def record_reset(self) -> bool:
        """Records a new generation. Returns False if it exceeds the reset limit."""
        self.unrecovered = []
        self._resets += 1
        return self._elastic.reset_limit is None or self._resets <= self._elastic.reset_limit

    @property
    def was_killed(self) -> bool:
        """Whether a signal killed an unrecovered member. A script error would only recur."""
        return any(rank.was_killed for rank in self.unrecovered)

    def is_enough(self, size: int) -> bool:
        """Returns whether ``size`` ranks can continue, or may wait for discovery to add hosts."""
        return size >= self._elastic.min_size or self._elastic.script is not None
