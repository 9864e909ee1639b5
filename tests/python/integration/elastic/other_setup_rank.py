"""An elastic script whose replacement runs other setup code than the first three processes.

Usage: other_setup_rank.py FOLDER CASE

Rank 2 is killed once. A reset callback counts the ranks. The cases are:

- "download": only the first processes wait at a barrier. All then add process sets.
- "late warm-up": the same, but the replacement then runs the callback's collective.
- "no replacement": the first processes wait at the barrier, and the job shrinks.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Any

import hora
import hora.elastic
import numpy
from hora.elastic.state import BaseObjectState

KILLED = Path(sys.argv[1], "killed")
CASE = sys.argv[2]
SAMPLES = 12


def count_ranks() -> int:
    return int(hora.allreduce(numpy.ones(1), op=hora.Sum)[0])


def make_state() -> Any:
    if CASE == "late warm-up":
        return BaseObjectState(ranks=0)
    import hora.torch as hvd
    import torch

    model = torch.nn.Linear(1, 1)
    sgd = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = hvd.DistributedOptimizer(sgd, algorithm=hvd.LocalSGD(10))
    sampler = hvd.elastic.ElasticSampler(range(SAMPLES))
    return hvd.elastic.TorchState(model, optimizer, sampler=sampler, ranks=0)


def on_reset(state: Any) -> None:
    state.ranks = count_ranks()
    if hasattr(state, "sampler"):
        assert len(state.sampler) == SAMPLES // hora.size()


@hora.elastic.run
def train(state: Any) -> None:
    if hasattr(state, "model") and not state.ranks:
        state.model.weight.data.fill_(hora.rank())
    state.commit()
    state.commit()
    if hora.rank() == 2 and not KILLED.exists():
        KILLED.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    state.commit()
    if hasattr(state, "model"):
        assert state.model.weight.item() == hora.rank()


def main() -> None:
    is_replacement = KILLED.exists()
    if is_replacement and CASE == "no replacement":
        signal.pause()
    hora.init()
    if not is_replacement:
        hora.barrier()
    hora.add_process_set([0])
    if is_replacement and CASE == "late warm-up":
        count_ranks()
    hora.add_process_set([1])
    state = make_state()
    state.register_reset_callbacks([lambda: on_reset(state)])
    train(state)
    print(f"counted {state.ranks} ranks")


if __name__ == "__main__":
    main()
