"""The learning rate follows the number of ranks. Each run adds two steps to the checkpoint."""

import os

import hora.torch as hvd
import torch
from kill_points import folder
from torch import nn

hvd.init()
model = nn.Linear(1, 1, bias=False)
nn.init.zeros_(model.weight)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=hvd.size()))
state = hvd.elastic.TorchState(model, optimizer)
state.keep_in(f"{folder}/checkpoints", every=2)
state.register_reset_callbacks([lambda: optimizer.param_groups[0].update(lr=hvd.size())])


@hvd.elastic.run
def run(state):
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        state.commit()


run(state)
os.write(1, f"{model.weight.item()}\n".encode())
