"""Property tests that compare random operations bitwise with NumPy.

They vary the kind, dtype, shape, layout, scale, grouping, process set and submission order. Rank 0
generates the cases, sends them to the other ranks, and shrinks one that fails on any rank.
HORA_PROPERTY_CASES sets their number (default 250 per run; `make test-all` runs 2 and 4 ranks).
"""

from __future__ import annotations

import os
import traceback

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from support.operations.random_cases import RankOperation, cases

CASES = int(os.environ.get("HORA_PROPERTY_CASES", "250"))


@pytest.fixture(scope="module")
def sets(group):
    """Overlapping and disjoint process sets by their ranks, the global one included."""
    size = group.size()
    wanted = {tuple(range(size)): group.global_process_set}
    for ranks in ([0], [size - 1], [0, 1], [1, 2], [2, 3], [1, 3], [0, 2, 3], [0, 1, 2]):
        if tuple(ranks) not in wanted and max(ranks) < size:
            wanted[tuple(ranks)] = group.add_process_set(ranks)
    yield wanted
    for ranks, process_set in wanted.items():
        if len(ranks) < size:
            group.remove_process_set(process_set)


def run_case(hvd, sets, case) -> str:
    """Runs this rank's side of a case. Returns its errors, or "" on success."""
    errors = []

    def attempt(action, part) -> bool:
        try:
            action()
        except Exception:
            errors.append(f"{part.name}: {traceback.format_exc()}")
            return False
        return True

    parts = {
        number: RankOperation(hvd, sets, each["operation"], f"property.{number}")
        for number, each in enumerate(case)
        if hvd.rank() in each["operation"]["ranks"]
    }
    order = [parts[number] for number in case[0]["orders"][hvd.rank()] if number in parts]
    # An operation that one rank rejects is rejected by all; the others must still run.
    started = [part for part in order if attempt(part.start, part)]
    for part in reversed(started):
        attempt(part.finish, part)
    return "\n".join(errors)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
@pytest.mark.extended
def test_random_operations(hvd, sets):
    torch.set_num_threads(1)
    if hvd.rank() > 0:
        while (case := hvd.broadcast_object(None, name="property.case")) is not None:
            hvd.allgather_object(run_case(hvd, sets, case), name="property.verdict")
        return

    executed = 0

    @settings(
        max_examples=CASES,
        deadline=None,
        derandomize="HORA_PROPERTY_RANDOM" not in os.environ,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(cases(hvd.size(), [list(ranks) for ranks in sets]))
    def every_rank_agrees_with_numpy(case):
        nonlocal executed
        executed += 1
        hvd.broadcast_object(case, name="property.case")
        verdicts = hvd.allgather_object(run_case(hvd, sets, case), name="property.verdict")
        failed = [f"rank {rank}: {text}" for rank, text in enumerate(verdicts) if text]
        assert not failed, "\n".join(failed)

    try:
        every_rank_agrees_with_numpy()
    finally:
        hvd.broadcast_object(None, name="property.case")
    print(f"{executed} cases on {hvd.size()} ranks")
