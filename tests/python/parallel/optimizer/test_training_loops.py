"""Random training loops equal one process on the global batch."""

from __future__ import annotations

import warnings

import pytest
import torch
from support.training.training_loops import (
    COUNT,
    FIRST,
    LAST_ACTIONS,
    Distributed,
    OneProcess,
    generate,
)

pytestmark = pytest.mark.cpu_only("ShardedUpdate needs CPU parameters")


def check_loop(hvd, options, actions):
    expected = OneProcess(hvd, options)
    actual = Distributed(hvd, options)
    for action in [*actions, *LAST_ACTIONS]:
        expected.run(*action)
        actual.run(*action)
    weights = [torch.cat([*loop.parameters, *loop.critic]) for loop in (actual, expected)]
    torch.testing.assert_close(*weights, atol=1e-4, rtol=1e-4, equal_nan=True)


def test_random_loops_equal_one_process(hvd):
    for seed in range(FIRST, FIRST + COUNT):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "optimizer.step.. called without|.*changed after")
            try:
                check_loop(hvd, *generate(seed))
            except BaseException:
                print(f"seed {seed}: {generate(seed)}")
                raise
