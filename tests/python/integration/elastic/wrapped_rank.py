"""Trains two models with wrap_optimizer, one per stage. A rank dies once in each stage.

Usage: wrapped_rank.py FOLDER
"""

import os
import signal
import sys
from pathlib import Path

import hora.torch as hvd
import torch
from torch import nn

STEPS = 4


def build(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 4), nn.LazyLinear(4), nn.Linear(4, 4))
    model.observer = nn.InstanceNorm1d(1, track_running_stats=True)  # averages over the samples
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)


def batch(step):
    return torch.arange(16.0).add(step).sin().view(4, 4)


def train_step(model, optimizer, inputs, hook=lambda _: None):
    hidden = model[0](inputs)
    hidden.register_hook(hook)
    model.observer(hidden.detach()[:, None])
    model[1](hidden).square().mean().backward()  # the third layer is unused
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    optimizer.zero_grad()


@hvd.elastic.run
def train(state, stage):
    def die_once(_gradient):
        marker = Path(sys.argv[1], f"died in stage {stage}")
        if (hvd.rank(), state.step) == (stage, 2) and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    while state.step < STEPS:
        train_step(state.model, state.optimizer, batch(state.step).chunk(2)[hvd.rank()], die_once)
        state.step += 1
        state.commit()


hvd.init()
for stage in range(2):
    model, optimizer = build(hvd.rank())
    optimizer = hvd.wrap_optimizer(optimizer, model, overlap=True)
    model[:2](batch(0))
    expected, reference = build(0)
    expected[:2](batch(0))
    if not Path(sys.argv[1], f"died in stage {stage}").exists():  # all ranks have made the call
        torch.testing.assert_close(model.state_dict(), expected.state_dict())
    if stage == 0:
        hvd.add_process_set([1])  # the survivors must match this collective after the others
    train(hvd.elastic.TorchState(model, optimizer, step=0), stage)
    for step in range(STEPS):
        train_step(expected, reference, batch(step))
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
print("the weights are those of one process")
