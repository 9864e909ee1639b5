"""Elastic training that adds a parameter group, and later loses a rank. Run on three ranks.

The ranks then repeat the training without an interruption, and compare the bits.
"""

import os
import signal
from pathlib import Path

import hora.torch as hvd
import torch

STEPS = 6


def make():
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(5))).to(device)
    optimizer = torch.optim.SGD(model[3:].parameters(), lr=0.5)
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), bucket_cap_mb=5e-4)


def train_step(model, optimizer, step):
    if step == 1:
        optimizer.add_param_group({"params": model[:3].parameters()})
    model.zero_grad()
    inputs = torch.randn(2, 8, generator=torch.Generator().manual_seed(10 * step + hvd.rank()))
    model(inputs.to(device)).square().mean().backward()
    optimizer.step()


@hvd.elastic.run
def train(state):
    while state.step < STEPS:
        if state.step == 4 and hvd.rank() == 1 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        try:
            train_step(state.model, state.optimizer, state.step)
        except hvd.StallError as error:
            raise SystemExit(f"stalled: {error}") from error
        state.step += 1
        state.commit()
    expected, optimizer = make()
    for step in range(STEPS):
        train_step(expected, optimizer, step)
    print("equal:", all(map(torch.equal, state.model.parameters(), expected.parameters())))


hvd.init()
device = hvd.set_device()
marker = Path(os.environ["MARKER"])
train(hvd.elastic.TorchState(*make(), step=0))
