"""The choice of the commit to resume from, and the distribution of its states."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from hora.torch.elastic.storage.resume_plan import (
    Commit,
    plan_from_disk,
    plan_from_memory,
    select_commit,
)


@pytest.mark.parametrize(
    ("held", "has_survivor", "expected"),
    [
        ([[(1, 6), (1, 5)], [(1, 6), (1, 5)]], True, [(1, 6), (1, 6)]),
        ([[(1, 6), (1, 5)], [(1, 5), (1, 4)]], True, [(1, 5), (1, 5)]),
        ([[(2, 6), (1, 5)], [(1, 5), (1, 4)]], False, [(1, 5), (1, 5)]),
        ([[(1, 6), (1, 5)], []], True, [(1, 6), None]),
        ([[(2, 9)], [(1, 8)], [(1, 8)]], False, [(2, 9), None, None]),
        ([[(2, 21), (0, 0)], [(0, 0)]], False, [(2, 21), None]),
        ([[(1, 1), (0, 0)], [(0, 0)]], False, [(0, 0), (0, 0)]),
        ([[(1, 1), (0, 0)], [(0, 0)]], True, [(1, 1), None]),
    ],
    ids=[
        "complete", "interrupted commit", "interrupted sync", "new rank", "outdated majority",
        "never back to the start", "interrupted first sync", "completed first sync",
    ],
)  # fmt: skip
def test_selected_commit(held, has_survivor, expected):
    commits = [[Commit(*key) for key in keys] for keys in held]
    parts = select_commit(commits, has_survivor=has_survivor)
    assert [part and part.key for part in parts] == expected


def part(rank, size, *replicas):
    return Commit(1, 1, 1, rank, size, replicas)


@pytest.mark.parametrize(
    ("parts", "assigned", "moves", "is_exact"),
    [
        ([part(0, 2), part(1, 2)], [0, 1], [], True),
        ([part(1, 2), part(0, 2)], [0, 1], [(0, 1, 0), (1, 0, 1)], True),
        ([part(1, 2, 0), None], [0, 1], [(1, 0, 1)], True),
        ([part(1, 3), part(2, 3)], [1, 2], [], False),
        ([part(2, 3, 0), None], [2, 0], [(0, 0, 1)], False),
        ([part(0, 1), None], [0, None], [], False),
    ],
    ids=["same", "renumbered", "replica", "fewer", "fewer with a replica", "more"],
)
def test_distribution_from_memory(parts, assigned, moves, is_exact):
    plan = plan_from_memory(parts, by_number=False)
    assert (plan.assigned, plan.moves, plan.is_exact) == (assigned, moves, is_exact)


def test_distribution_from_disk():
    assert plan_from_disk(0, 2, 2)[1:] == ([0, 1], True, False)
    assert plan_from_disk(0, 3, 2)[1:] == ([0, 1], False, False)
    assert plan_from_disk(1, 2, 3)[1:] == ([0, 1, None], False, False)
