"""The steps of a converted script, with each call that gives it the loss of the whole batch."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import hora.torch as hvd
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.goals import models
from benchmarks.goals.worker import Call

NO_CALL = "no call"
GATHER = "gather(outputs, labels, with_grad=True)"
MEAN = "mean(loss, count, with_grad=True)"
PLAIN_MEAN = "mean(loss)"  # only for printing; the step trains on the loss of its own part
CALLS = (NO_CALL, GATHER, MEAN, PLAIN_MEAN)
BATCH_SIZE = 64  # of both ranks together
BATCHES = 500


@functools.lru_cache(maxsize=1)  # a second wrapped optimizer would slow down the backward pass
def _script(classes: int) -> tuple[nn.Module, torch.optim.Optimizer, Any, Iterator[models.Batch]]:
    """Returns the model, the optimizer, the loader and the endless batches that all calls share."""
    hvd.set_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, classes))
    optimizer = hvd.wrap_optimizer(models.SGD(model.parameters()), model)
    samples = BATCHES * BATCH_SIZE
    dataset = TensorDataset(torch.randn(samples, 64), torch.randint(classes, (samples,)))
    loader = hvd.wrap_loader(DataLoader(dataset, BATCH_SIZE), optimizer)

    def batches() -> Iterator[models.Batch]:
        while True:
            yield from loader

    return model, optimizer, loader, batches()


def step_with(call: str, classes: int) -> Call:
    """Returns a step of a classifier that makes one of ``CALLS``, including its next batch."""
    model, optimizer, loader, batches = _script(classes)

    def step() -> None:
        inputs, labels = next(batches)
        optimizer.zero_grad()
        outputs = model(inputs)
        if call == GATHER:
            outputs, labels = loader.gather(outputs, labels, with_grad=True)
        loss = cross_entropy(outputs, labels)
        if call == MEAN:
            loss = loader.mean(loss, (labels != -100).sum(), with_grad=True)
        elif call == PLAIN_MEAN:
            loader.mean(loss)
        loss.backward()
        optimizer.step()

    return step
