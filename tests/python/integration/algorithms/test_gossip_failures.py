"""Gossip neighbors name a rank that dies, although they run no global collective."""

from __future__ import annotations

import pytest
from support.jobs import launched

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

_PROGRAM = """
import os, sys
import hora.torch as hvd, torch
hvd.init()
weight = torch.nn.Parameter(torch.ones(100_000))
sgd = torch.optim.SGD([weight], lr=0.1)
optimizer = hvd.DistributedOptimizer(sgd, algorithm=hvd.Gossip("ring"))
weight.grad = torch.ones_like(weight)
try:
    for step in range(1_000_000):
        if step == 20 and hvd.rank() == 1:
            os._exit(9)
        optimizer.step()
except hvd.PeerFailedError as error:
    print(f"step {step}: {error}", file=open(sys.argv[1], "w"))
    sys.exit(3)
"""


def test_dead_neighbor_is_named(tmp_path):
    error_file = tmp_path / "error"
    launched.run_forked(["-np", 2, "--"], ["-c", _PROGRAM, error_file], timeout_s=300, check=False)
    step, _, error = error_file.read_text().partition(": ")
    assert step in {"step 19", "step 20"}  # the last message may still have been in flight
    assert "rank 1" in error
