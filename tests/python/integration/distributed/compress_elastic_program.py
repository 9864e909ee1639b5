"""Elastic DDP training in which rank 1 dies once. The argument is the path of a marker file."""

import os
import sys

import hora.torch as hvd
import torch
import torch.distributed as dist
from linear_model import loss_of, new_model
from torch.nn.parallel import DistributedDataParallel as DDP

dist.init_process_group("hora")
model = DDP(new_model())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


@hvd.elastic.run
def train(state):
    for state.step in range(state.step, 6):  # noqa: B020
        state.commit()
        if (state.step, dist.get_rank()) == (3, 1) and not os.path.exists(sys.argv[1]):
            open(sys.argv[1], "w").close()
            os.kill(os.getpid(), 9)
        optimizer.zero_grad()
        loss_of(model, state.step).backward()
        optimizer.step()


train(hvd.elastic.TorchState(model, optimizer, step=0))
print("weights", model.module.weight.double().square().sum().item().hex())
