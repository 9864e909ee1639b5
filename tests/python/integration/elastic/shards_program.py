"""The group goes from four ranks to three, two and four. Then each rank trains again alone."""

import os
import time

import hora.torch as hvd
import torch
from hora.torch.elastic.state import shards as module
from kill_points import differing, folder, me, reach
from torch import nn

# A replacement joins only after both kills.
while os.path.exists(f"{folder}/started.{me}") and not os.path.exists(f"{folder}/size.2"):
    time.sleep(0.01)
open(f"{folder}/started.{me}", "w").close()

samples = torch.randn(96, 8, generator=torch.Generator().manual_seed(1))


def train(ranks):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 3))
    optimizer = torch.optim.Adam(model.parameters())
    shards = hvd.elastic.Shards(model, samples, 4, batch_size=2)
    loader = torch.utils.data.DataLoader(samples, batch_sampler=shards)
    state = hvd.elastic.TorchState(model, optimizer, shards=shards, epoch=0, steps=0, sizes=[])

    def run(state):
        state.sizes = [*state.sizes, hvd.size()]
        open(f"{folder}/size.{hvd.size()}", "w").close()
        while state.epoch < 2:
            for batch in loader:
                reach(state.steps)
                while state.steps == 9 and hvd.size() < ranks:
                    time.sleep(0.01)
                    state.check_host_updates()
                model(batch).square().sum().backward()
                if shards.complete():
                    optimizer.step()
                    optimizer.zero_grad()
                    state.steps += 1
                    state.commit()
            state.epoch += 1
            shards.set_epoch(state.epoch)
            state.commit()

    hvd.elastic.run(run)(state) if ranks > 1 else run(state)
    assert state.steps == 24, state.steps
    return model.state_dict(), state.sizes


together, sizes = train(4)
module.size_and_rank = lambda: (1, 0)
hvd.elastic.TorchState.commit = lambda state: None
alone, _ = train(1)
os.write(1, f"{sizes[:3]} {sizes[-1]} differing: {differing(together, alone)}\n".encode())
