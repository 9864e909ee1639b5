"""Symmetric memory in horarun jobs whose ranks die or shut down."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

DEADLINE_S = 300  # for a whole job
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

REDUCE_FOREVER = """
import os, sys
import torch
import hora.torch as hvd
hvd.init()
shared = hvd.symmetric_empty(4_000_000)
hvd.allreduce_(shared, op=hvd.Max, name="first")
assert hvd.metrics()["in_place_bytes"] == shared.nbytes
ready = os.path.join({directory!r}, f"pid.{{hvd.rank()}}")
with open(ready + ".tmp", "w") as out:
    out.write(str(os.getpid()))
os.rename(ready + ".tmp", ready)
try:
    while True:
        hvd.allreduce_(shared, op=hvd.Max)
except hvd.PeerFailedError as error:
    assert shared.eq(0).all()  # still there
    with open(os.path.join({directory!r}, f"error.{{hvd.rank()}}"), "w") as out:
        out.write(str(error))
    sys.exit(3)
"""

TWO_JOBS = """
import torch
import hora.torch as hvd
kept = []
for job in range(3):
    hvd.init()
    for old in kept:  # memory of another job is ordinary memory
        old.fill_(hvd.rank())
        assert hvd.allreduce_(old, op=hvd.Sum).eq(sum(range(hvd.size()))).all()
    assert hvd.metrics()["in_place_bytes"] == 0
    shared = hvd.symmetric_empty(10_000)
    assert shared.eq(0).all()
    assert hvd.allreduce_(shared.fill_(1.0), op=hvd.Sum).eq(hvd.size()).all()
    assert hvd.metrics()["in_place_bytes"] == shared.nbytes
    hvd.shutdown()
    assert shared.add_(1).eq(3).all()
    kept.append(shared)
print("done", flush=True)
"""


@pytest.mark.parametrize("ranks", [2, 3])
def test_rank_killed_during_in_place_reduction_is_named(ranks: int, tmp_path: Path) -> None:
    argv = "-np", ranks, sys.executable, "-c", REDUCE_FOREVER.format(directory=str(tmp_path))
    with launched.start(*argv, python=forked_python(), timeout_s=DEADLINE_S) as job:
        pids = [int(job.wait_for_file(tmp_path / f"pid.{rank}")) for rank in range(ranks)]
        os.kill(pids[1], signal.SIGKILL)
        result = job.finish()
    assert result.exit_code != 0
    for rank in range(ranks):
        if rank != 1:
            assert "rank 1" in (tmp_path / f"error.{rank}").read_text(), result.output


def test_memory_stays_usable_after_shutdown() -> None:
    output = launched.run_forked(["-np", 2], ["-c", TWO_JOBS], timeout_s=DEADLINE_S).output
    assert output.count("done") == 2
