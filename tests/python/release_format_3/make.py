"""Writes the checkpoint in this directory. Run it with commit b19366b5 installed:

    cd tests/python && horarun -np 2 python -m release_format_3.make

That version stores a ``StatefulDataLoader`` without extra values. Do not regenerate the data with a
later version.
"""

from __future__ import annotations

import itertools
from pathlib import Path

import hora.torch as hvd
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

DIRECTORY = Path(__file__).with_name("keep_in")
SAMPLES, STEPS = range(8), 2


def make_state(directory):
    sampler = StatefulDistributedSampler(SAMPLES, hvd.size(), hvd.rank(), shuffle=False)
    model = torch.nn.Linear(1, 1).requires_grad_(False)
    state = hvd.elastic.TorchState(model, loader=StatefulDataLoader(SAMPLES, sampler=sampler))
    state.keep_in(directory, every=STEPS)
    return state


@hvd.elastic.run
def train(state):
    state.model.weight.fill_(7)
    for _ in itertools.islice(state.loader, STEPS):
        state.commit()


if __name__ == "__main__":
    hvd.init()
    train(make_state(DIRECTORY))
