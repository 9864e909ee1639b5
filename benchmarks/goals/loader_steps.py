"""The steps of a converted script, with each call that gives it the loss of the whole batch."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import Any

import hora.torch as hvd
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.goals import models, worker
from benchmarks.goals.results import DIVIDED
from benchmarks.goals.worker import Call

NO_CALL = "no call"
WHOLE_BATCHES = "Loading whole batches"  # the step trains on this rank's rows, without a call
GATHER = "`gather(outputs, labels, with_grad=True)`"
MEAN = "`mean(loss, count, with_grad=True)`"
PLAIN_MEAN = "`mean(loss)`"  # only for printing; the step trains on the loss of its own part
# The step to which each call adds its time.
BASELINES = {DIVIDED: WHOLE_BATCHES} | dict.fromkeys(
    (WHOLE_BATCHES, GATHER, MEAN, PLAIN_MEAN), NO_CALL
)
CALLS = (NO_CALL, *BASELINES)
BATCH_SIZE = 64  # of both ranks together
BATCHES = 500


@functools.lru_cache(maxsize=1)  # a second wrapped optimizer would slow down the backward pass
def _script(classes: int) -> tuple[nn.Module, torch.optim.Optimizer, Any, DataLoader]:
    """Returns the model, the optimizer, and the loaders of parts and of whole batches."""
    hvd.set_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, classes))
    optimizer = hvd.wrap_optimizer(models.SGD(model.parameters()), model)
    samples = BATCHES * BATCH_SIZE
    dataset = TensorDataset(torch.randn(samples, 64), torch.randint(classes, (samples,)))
    loader = hvd.wrap_loader(DataLoader(dataset, BATCH_SIZE), optimizer)
    return model, optimizer, loader, DataLoader(dataset, BATCH_SIZE)


@functools.lru_cache(maxsize=2)  # the calls that use the same loader share its iterator
def endless(loader: Iterable[Any]) -> Iterator[Any]:
    """Yields the batches of one epoch after another."""
    while True:
        yield from loader


def step_with(call: str, classes: int) -> Call:
    """Returns a step of a classifier that makes one of ``CALLS``, including its next batch."""
    model, optimizer, loader, whole_loader = _script(classes)
    batches = endless(whole_loader if call in (DIVIDED, WHOLE_BATCHES) else loader)
    if call == DIVIDED:
        model = hvd.data_parallel(model)
    own_rows = slice(worker.rank * BATCH_SIZE // 2, (worker.rank + 1) * BATCH_SIZE // 2)

    def step() -> None:
        inputs, labels = next(batches)
        if call == WHOLE_BATCHES:
            inputs, labels = inputs[own_rows], labels[own_rows]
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
