"""Trains with data_parallel, and compares the parameters with those of one process.

Usage: divided_program.py FOLDER LOADER SIZE [STOP]

With parallel_loader, the comparison uses the batches of an uninterrupted job.

The job waits for SIZE ranks after JOIN_STEP steps. A replacement joins only then, so the steps
before that run on fewer ranks. With STOP, the job exits after so many steps.
"""

import os
import random
import sys
import time
from itertools import groupby
from pathlib import Path

import hora.torch as hvd
import numpy
import torch
from kill_points import folder, me, reach
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

EPOCHS = 4
LOADER = sys.argv[2]
IS_PARALLEL = LOADER.startswith("parallel")
IS_STATEFUL = LOADER in ("stateful", "stream", "parallel stateful", "parallel persistent")
JOIN_STEP = 13 if IS_STATEFUL else 12  # an epoch has 4 steps
SIZE = int(sys.argv[3])
STOP = int(sys.argv[4]) if sys.argv[4:] else None


class Augmented(TensorDataset):
    def __getitem__(self, index):
        inputs, targets = super().__getitem__(index)
        return inputs + torch.rand(4), targets


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples, self.position = samples, 0

    def __iter__(self):
        while self.position < len(self.samples):
            self.position += 1
            yield self.samples[self.position - 1]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def make_loader(samples):
    """Returns the loader, and what the state needs for it."""
    # Another start method, the default from Python 3.14, would run this script in the worker.
    workers = {"num_workers": 1, "multiprocessing_context": "fork"}
    if LOADER in ("plain", "torch seed"):
        return DataLoader(samples, 6, shuffle=True), {}
    if LOADER == "parallel plain":
        return hvd.parallel_loader(DataLoader(samples, 6, shuffle=True, **workers)), {}
    if LOADER == "workers":
        generator = torch.Generator().manual_seed(1)
        loader = DataLoader(samples, 6, shuffle=True, generator=generator, **workers)
        return loader, {"generator": generator}
    if LOADER == "stream":
        loader = StatefulDataLoader(Stream(samples), 6)
    elif LOADER == "parallel persistent":
        loader = StatefulDataLoader(samples, 6, shuffle=True, persistent_workers=True, **workers)
    else:
        loader = StatefulDataLoader(samples, 6, shuffle=True)
    loader = hvd.parallel_loader(loader) if IS_PARALLEL else loader
    return loader, {"loader": loader}


def build():
    if LOADER == "torch seed":  # the other generators differ between the ranks
        torch.manual_seed(0)
        random.seed(me)
        numpy.random.seed(random.getrandbits(32))
    else:
        hvd.set_seed(0)
    samples = Augmented(torch.randn(20, 4).double(), torch.randn(20, 1).double())
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), *make_loader(samples)


def train_step(model, optimizer, inputs, targets):
    noise = torch.randn_like(inputs)
    if LOADER != "torch seed":
        noise = noise * random.random() + numpy.random.rand()
    optimizer.zero_grad()
    nn.functional.mse_loss(model(inputs + noise), targets).backward()
    optimizer.step()


def wait_for_ranks(state):
    Path(folder, "may join").touch()
    while hvd.size() < SIZE:
        state.commit()
        time.sleep(0.01)


@hvd.elastic.run
def train(state):
    while state.epoch < EPOCHS:
        if len(state.sizes) == JOIN_STEP:
            wait_for_ranks(state)
        for batch in loader:
            train_step(model, optimizer, *batch)
            state.sizes.append(hvd.size())
            if IS_STATEFUL:
                state.commit()
                if len(state.sizes) == STOP:
                    sys.exit()
                if len(state.sizes) == JOIN_STEP:
                    wait_for_ranks(state)
        state.epoch += 1
        state.commit()


started = Path(folder, f"started {me}")
while started.exists() and not Path(folder, "may join").exists():
    time.sleep(0.01)
started.touch()

hvd.init()
model, optimizer, loader, position = build()
optimizer = hvd.wrap_optimizer(optimizer, model)
model = hvd.data_parallel(model, shares="auto")
model[1].register_forward_hook(lambda *_: reach(len(state.sizes)))
state = hvd.elastic.TorchState(model, optimizer, **position, epoch=0, sizes=[])
state.keep_in(Path(folder, "checkpoints"), every=STOP or 1000)
train(state)

expected, optimizer, loader, _ = build()
for _ in range(EPOCHS):
    for batch in loader:
        train_step(expected, optimizer, *batch)
torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=1e-12)
os.write(1, f"{[size for size, _ in groupby(state.sizes)]}\n".encode())
