"""The check that decides whether hora can serve all members of a "gloo" group."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from hora._core import RankRecord
from hora.membership.rendezvous.rendezvous import Declined

_FIRST_CHECK_S = 0.3  # longer than most rendezvous, which then need no check
_MAX_CHECK_INTERVAL_S = 2.0


class MemberUsesGloo(Declined):
    """A member has started Gloo's rendezvous and will not join hora's."""


class GlooDetector:
    """Looks for members that use Gloo while this rank waits in the rendezvous.

    The detector polls at growing intervals. Such a member sets only Gloo's key, a store cannot wait
    for either of two keys, and cancelling a separate wait would require setting Gloo's key.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        global_ranks: Sequence[int],
        missing_ranks: Callable[[], list[int]],
    ) -> None:
        self._store = store
        self._rank = rank
        self._global_ranks = global_ranks
        self._missing_ranks = missing_ranks
        self._interval_s = _FIRST_CHECK_S
        self._next_check = time.monotonic() + self._interval_s

    def check(self) -> None:
        """Raises MemberUsesGloo if a check is due and the first missing rank has started Gloo."""
        if time.monotonic() < self._next_check:
            return
        # The other ranks follow rank 0. Every missing rank eventually arrives or uses Gloo.
        if self._rank == 0 or self._has_started_gloo(0):
            for peer in self._missing_ranks()[:1]:
                # This rank has a key only if Gloo's keys are left over from an earlier group.
                if self._has_started_gloo(peer) and not self._has_started_gloo(self._rank):
                    raise MemberUsesGloo(
                        f"rank {self._global_ranks[peer]} uses Gloo. "
                        "Set HORA_REPLACE_GLOO=1 on all ranks, and use one version of PyTorch"
                    )
        self._interval_s = min(1.5 * self._interval_s, _MAX_CHECK_INTERVAL_S)
        self._next_check = time.monotonic() + self._interval_s

    def _has_started_gloo(self, rank: int) -> bool:
        """Returns whether ``rank`` has published the address of its first Gloo device."""
        try:
            return bool(self._store.check([f"0/{rank}"]))
        except RuntimeError:  # A custom store may omit check. The rendezvous reports a lost store.
            return False


def incompatibility(members: Sequence[RankRecord]) -> str:
    """Returns why the engine would reject these members, given in rank order, or ""."""
    hosts = [member.host for member in members]
    if len({(member.host, member.user) for member in members}) > len(set(hosts)):
        return "the ranks of one of its hosts belong to different users"
    if len(versions := sorted({member.version for member in members})) > 1:
        return f"its ranks run different versions of hora ({', '.join(versions)})"
    return ""
