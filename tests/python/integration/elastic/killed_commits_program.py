"""Two ranks train with Adam and are killed during a commit.

They are killed before they copy their part of the state ("SharedSnapshot"), or between that and
the rest ("Snapshot").
"""

import os

import hora.torch as hvd
import torch
from hora.torch.elastic.storage.shared_snapshot import SharedSnapshot
from hora.torch.elastic.storage.snapshot import Snapshot
from kill_points import differing, reach
from torch import nn


def kill_before_write(owner):
    write = owner.write

    def changed(self, *args):
        reach(f"{owner.__name__}.{steps[-1]}")
        write(self, *args)

    owner.write = changed


def train():
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 300), nn.Linear(300, 50))
    adam = torch.optim.Adam(model.parameters())
    optimizer = hvd.DistributedOptimizer(adam, model.named_parameters())
    head = nn.Linear(50, 30)
    sharded = torch.optim.Adam(head.parameters())
    sharded = hvd.DistributedOptimizer(sharded, algorithm=hvd.ShardedUpdate())
    state = hvd.elastic.TorchState(model, optimizer, head=head, sharded=sharded, step=0)

    @hvd.elastic.run
    def run(state):
        while state.step < 20:
            data = torch.Generator().manual_seed(100 * state.step + hvd.rank())
            optimizer.zero_grad()
            sharded.zero_grad()
            head(model(torch.randn(4, 8, generator=data))).square().sum().backward()
            optimizer.step()
            sharded.step()
            state.step += 1
            steps.append(state.step)
            state.commit()

    run(state)
    moments = {
        f"{index}.{name}": value
        for index, one in adam.state_dict()["state"].items()
        for name, value in one.items()
    }
    return model.state_dict() | head.state_dict() | moments


steps = [0]
kill_before_write(SharedSnapshot)
kill_before_write(Snapshot)
disturbed = train()
hvd.shutdown()
hvd.init()
os.write(1, f"differing: {differing(disturbed, train())}\n".encode())
