"""The choice of the commit to resume from, and of the rank that gets each saved state.

These are pure functions of data that all ranks have, so all ranks reach the same result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Commit(NamedTuple):
    """Describes one rank's part of a commit."""

    group: int = 0  # increases with each group; 0 before the first sync
    serial: int = 0  # increases with each save
    number: int = 0  # the number of commit() calls
    rank: int = 0
    size: int = 0  # 0 if the state was saved before the first attempt to sync
    replicas: tuple[int, ...] = ()  # the ranks whose replicas this part holds

    @property
    def key(self) -> tuple[int, int]:
        """Identifies the commit on all ranks. A later commit has a greater key."""
        return self.group, self.serial


class Plan(NamedTuple):
    """The distribution of a commit over the current ranks. A state is named by its old rank."""

    holders: dict[int, int]  # the current rank that holds each state
    assigned: list[int | None]  # the state that each current rank gets
    is_exact: bool  # the size is unchanged, and each rank gets the state of its own number
    is_resharded: bool = False  # every rank gets its shards, even if it is assigned no state

    @property
    def moves(self) -> list[tuple[int, int, int]]:
        """The transfers between ranks, as (state, source, destination)."""
        return [
            (state, self.holders[state], rank)
            for rank, state in enumerate(self.assigned)
            if state is not None and self.holders[state] != rank
        ]


def select_commit(held: Sequence[Sequence[Commit]], *, has_survivor: bool) -> list[Commit | None]:
    """Returns each rank's part of the commit to resume from, or None for a rank without one.

    ``held`` lists the commits that each rank can restore. The result is the newest commit, unless a
    failure interrupted it and more ranks hold the commit before it. ``has_survivor`` is whether
    any rank has completed a sync, which rules out a return to the unsynchronized initial states.
    """

    def parts_of(key: tuple[int, int]) -> list[Commit | None]:
        return [next((item for item in commits if item.key == key), None) for commits in held]

    keys = sorted({item.key for commits in held for item in commits}, reverse=True)
    if not keys:
        return [None] * len(held)
    newest = parts_of(keys[0])
    if len(keys) == 1 or keys[1][1] != keys[0][1] - 1 or (has_survivor and not keys[1][0]):
        return newest
    previous = parts_of(keys[1])
    return previous if _holders(previous) > _holders(newest) else newest


def _holders(parts: Sequence[Commit | None]) -> set[int]:
    return {rank for rank, part in enumerate(parts) if part}


def plan_from_memory(parts: Sequence[Commit | None], *, by_number: bool) -> Plan:
    """Distributes a result of ``select_commit``.

    Data shards and neighbors depend on the rank number, so each state goes to its old number if
    all states are available, or if ``by_number``. Otherwise ranks keep their own states, and ranks
    without one adopt the replicas of lost ranks.
    """
    own = {part.rank: rank for rank, part in enumerate(parts) if part}
    replicas = {old: rank for rank, part in enumerate(parts) if part for old in part.replicas}
    sizes = {part.size for part in parts if part}
    plan = _by_number(replicas | own, len(parts), is_same_size=sizes == {len(parts)})
    if plan.is_exact or (by_number and any(state is not None for state in plan.assigned)):
        return plan
    lost = iter(sorted(replicas.keys() - own.keys()))
    kept = {rank: old for old, rank in own.items()}
    assigned = [kept[rank] if rank in kept else next(lost, None) for rank in range(len(parts))]
    return Plan(plan.holders, assigned, is_exact=False)


def plan_from_disk(reader: int, old_size: int, size: int) -> Plan:
    """Distributes a checkpoint, of which rank ``reader`` holds all states."""
    return _by_number(dict.fromkeys(range(old_size), reader), size, is_same_size=old_size == size)


def _by_number(holders: Mapping[int, int], size: int, *, is_same_size: bool) -> Plan:
    assigned = [rank if rank in holders else None for rank in range(size)]
    return Plan(dict(holders), assigned, is_same_size and None not in assigned)
