"""Random training loops equal one process on the global batch, or raise on all ranks."""

from __future__ import annotations

import warnings
from collections import Counter
from contextlib import suppress

import pytest
import torch
from hora.errors import UsageError
from training_loops import COUNT, FIRST, Distributed, OneProcess, generate

pytestmark = pytest.mark.cpu_only("ShardedUpdate needs CPU parameters")


def outcome_of(hvd, seed):
    options, actions = generate(seed)
    expected, actual = OneProcess(hvd, options), Distributed(hvd, options)
    for action in [*actions, ("synchronize", None)]:  # GradScaler may skip the last step
        expected.run(*action)
        try:
            actual.run(*action)
        except UsageError:
            # The other ranks reach this barrier only if the same action has raised on them.
            hvd.allreduce(torch.ones(1), name=f"error in action {actual.time}")
            with suppress(UsageError):
                actual.optimizer.synchronize()  # leaves nothing in flight
            return "raises"
    mine, reference = torch.cat(actual.parameters), torch.cat(expected.parameters)
    is_equal = torch.allclose(mine, reference, atol=1e-4, rtol=1e-4, equal_nan=True)
    return "equal" if is_equal else f"seed {seed} differs: {options}, {actions}"


def test_random_loops_equal_one_process_or_raise_on_all_ranks(hvd):
    outcomes = Counter()
    for seed in range(FIRST, FIRST + COUNT):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "optimizer.step.. called without|.*changed after")
            try:
                outcomes[outcome_of(hvd, seed)] += 1
            except BaseException:
                print(f"seed {seed}: {generate(seed)}")
                raise
    print(*outcomes.items(), sep="\n")
    assert outcomes.keys() <= {"equal", "raises"}
    assert outcomes["equal"] > 0.7 * COUNT  # raising an error is not the way to pass
