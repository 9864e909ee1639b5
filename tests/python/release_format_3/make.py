"""Writes the compatibility test data in this directory. Run it in tests/python:

    horarun -np 2 python -m release_format_3.make loader   # with commit b19366b5 installed
    horarun -np 2 python -m release_format_3.make sharded  # with commit b0ea8637 installed

These versions store a ``StatefulDataLoader`` without extra values, and have an earlier design of
``ShardedUpdate``. Do not regenerate the data with a later version.
"""

from __future__ import annotations

import gzip
import itertools
import pickle
import sys
from pathlib import Path

import hora.torch as hvd
import torch
from release_format_2.make import ADAM, BEFORE, make_model, torch_save
from release_format_2.make import train as train_steps

DIRECTORY = Path(__file__).with_name("keep_in")
SHARDED_DIRECTORY = Path(__file__).with_name("sharded_keep_in")
SAMPLES, STEPS = range(8), 2


def make_state(directory):
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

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


def sharded_file():
    return Path(__file__).with_name(f"sharded_rank_{hvd.rank()}.pkl.gz")


def make_training(algorithm):
    model = make_model()
    optimizer = ADAM(model.parameters())
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters(), algorithm=algorithm)


def make_sharded_state(directory):
    state = hvd.elastic.TorchState(*make_training(hvd.ShardedUpdate()), step=0)
    state.keep_in(directory, every=len(BEFORE))
    return state


@hvd.elastic.run
def train_sharded(state, last_step):
    while state.step < last_step:
        train_steps("sharded", state.model, state.optimizer, [state.step])
        state.step += 1
        state.commit()


def record_sharded():
    state = make_sharded_state(SHARDED_DIRECTORY)
    train_sharded(state, BEFORE.stop)
    saved = {
        "pickle": pickle.dumps((state.model, state.optimizer)),
        "state_dicts": torch_save((state.model.state_dict(), state.optimizer.state_dict())),
    }
    sharded_file().write_bytes(gzip.compress(pickle.dumps(saved), mtime=0))


if __name__ == "__main__":
    hvd.init()
    {"loader": lambda: train(make_state(DIRECTORY)), "sharded": record_sharded}[sys.argv[1]]()
