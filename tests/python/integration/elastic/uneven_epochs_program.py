"""Rank 1 has one batch less in each epoch, after which the momenta differ.

Each rank also trains a model of its own. All initial values depend on the rank.
"""

import os
import time

import hora.torch as hvd
import torch
from kill_points import differing, folder, me, reach
from torch import nn


def train():
    sets = [hvd.add_process_set([rank]) for rank in range(2)]
    own_set = sets[hvd.rank()]
    open(f"{folder}/ready.{me}", "w").close()
    while not os.path.exists(f"{folder}/ready.1"):  # a failure in the calls above would be fatal
        time.sleep(0.01)
    reach("start")
    torch.manual_seed(hvd.rank())
    shared = nn.Sequential(nn.Linear(8, 300), nn.Dropout(0.1))
    own = nn.Linear(8, 1 + hvd.rank())
    optimizers = [
        hvd.DistributedOptimizer(torch.optim.Adam(shared.parameters())),
        hvd.DistributedOptimizer(torch.optim.Adam(own.parameters()), process_set=own_set),
    ]
    state = hvd.elastic.TorchState(shared=shared, own=own, optimizers=optimizers, epoch=0, batch=0)

    @hvd.elastic.run
    def run(state):
        while state.epoch < 3:
            while state.batch < 4 - hvd.rank():
                reach(f"{state.epoch}.{state.batch}")
                for model, optimizer in zip((shared, own), optimizers, strict=True):
                    model(torch.randn(4, 8)).square().sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
                state.batch += 1
                state.commit()
            hvd.join()
            hvd.broadcast_parameters(shared, 0)
            state.epoch = state.epoch + 1
            state.batch = 0
            state.commit()

    run(state)
    return dict(shared=shared[0].weight, own=own.weight)


hvd.init()
disturbed = train()
hvd.shutdown()
hvd.init()
os.write(1, f"differing: {differing(disturbed, train())}\n".encode())
