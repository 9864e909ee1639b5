"""Elastic training without horarun: an external system, such as Kubernetes, restarts ranks."""

from __future__ import annotations

import json
import os
import signal
import subprocess

import pytest
from hora._internal.ports import reserve_port
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]

DEADLINE_S = 120

# Sums 1, 2, 3, ... Rank 1 is killed once, and later rank 0.
RANK = """
import json, os, signal, sys
import torch
import hora.torch as hvd

@hvd.elastic.run
def train(state):
    state.sizes = [*state.sizes, hvd.size()]
    while state.done < 100:
        if state.done == 60 - 30 * hvd.rank() and len(state.sizes) == 2 - hvd.rank():
            os.kill(os.getpid(), signal.SIGKILL)
        number = torch.tensor(state.done + hvd.rank() + 1)
        state.total += int(hvd.allreduce(number, op=hvd.Sum))
        state.done += hvd.size()
        state.commit()

state = hvd.elastic.ObjectState(done=0, total=0, sizes=[])
train(state)
print(json.dumps([hvd.rank(), state.done, state.total, state.sizes]))
"""


def test_survivors_wait_for_the_restarted_rank():
    with reserve_port() as port:

        def start(rank):
            topology = {"RANK": str(rank), "WORLD_SIZE": "2", "HORA_START_TIMEOUT_SECONDS": "100"}
            rendezvous = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port.getsockname()[1])}
            return subprocess.Popen(
                [forked_python(), "-c", RANK],
                env={**os.environ, **topology, **rendezvous, "OMP_NUM_THREADS": "1"},
                stdout=subprocess.PIPE,
                text=True,
            )

        ranks = [start(0), start(1)]
        try:
            for lost in (1, 0):
                assert ranks[lost].wait(DEADLINE_S) == -signal.SIGKILL
                ranks[lost] = start(lost)
            results = [json.loads(rank.communicate(timeout=DEADLINE_S)[0]) for rank in ranks]
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
    assert results == [[rank, 100, 5050, [2, 2, 2]] for rank in range(2)]
