"""An elastic script in Horovod's style, whose reset callback repeats a warm-up step.

Usage: warm_up_rank.py FOLDER STATE

STATE is "object", "torch", "late set" or "join". Rank 1 is killed in step 3, and its replacement
starts once rank 0 has continued alone. The callback doubles ``state.rate``.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import hora
import hora.elastic
import numpy
from hora.elastic.state import BaseObjectState

FOLDER = Path(sys.argv[1])
STATE = sys.argv[2]


def make_object_state() -> tuple[Any, Any]:
    early = hora.add_process_set([0])

    def step() -> None:
        if STATE == "join":
            from hora.torch import join

            join()
        hora.allreduce(numpy.ones(4))
        if early.included():
            hora.allreduce(numpy.ones(4), process_set=early)

    return BaseObjectState(step=0, rate=1), step


def make_torch_state() -> tuple[Any, Any]:
    import hora.torch as hvd
    import torch

    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1, momentum=0.5))

    def step() -> None:
        optimizer.zero_grad()
        model(torch.full((1,), 1.0 + hvd.rank())).square().sum().backward()
        optimizer.step()

    torch.nn.init.ones_(model.weight)
    return hvd.elastic.TorchState(model, optimizer, step=0, rate=1), step


def main() -> None:
    while (FOLDER / "killed").exists() and not (FOLDER / "alone").exists():
        time.sleep(0.01)
    hora.init()
    state, step = make_torch_state() if STATE == "torch" else make_object_state()
    step()
    late = hora.add_process_set([1]) if STATE == "late set" else None

    def on_reset() -> None:
        state.rate *= 2
        step()

    @hora.elastic.run
    def train(state: Any) -> None:
        while state.step < 6:
            while hora.size() == 1:
                (FOLDER / "alone").touch()
                state.commit()
            step()
            state.step += 1
            state.commit()
            if state.step == 3 and hora.rank() == 1 and not (FOLDER / "killed").exists():
                (FOLDER / "killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)

    state.register_reset_callbacks([on_reset])
    train(state)
    assert late is None or late.size() == 1
    if STATE == "torch":
        weights = hora.allgather(state.model.weight.detach())
        assert weights[0] == weights[1], weights
    print(f"step {state.step}, rate {state.rate}, size {hora.size()}")


if __name__ == "__main__":
    main()
