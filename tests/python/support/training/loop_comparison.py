"""Compares a training loop on all ranks with the same loop in one process."""

from __future__ import annotations

import copy
from contextlib import nullcontext

import torch
from torch import nn

from support.training.networks import network


def make_model(seed):
    return network([4, 4, 4, 4], activation=None, seed=seed)


def sgd(module):
    return torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)


def batch(rank, step=0):
    return (torch.arange(8.0).view(2, 4) * (1 + rank) + step).sin()


def gradients(model):
    return [copy.deepcopy(parameter.grad) for parameter in model.parameters()]


class Run:
    """One side of a comparison: this rank, or one process with the batches of all ranks.

    ``call`` is "wrap_optimizer" or "DistributedOptimizer", and ``options`` are its keyword
    arguments. For the one process, ``options`` is None.
    """

    def __init__(self, hvd, options, call="wrap_optimizer"):
        self.hvd = hvd
        self.options = options
        self.is_distributed = options is not None
        self.reduces_in_step = self.is_distributed and call == "DistributedOptimizer"
        self.ranks = [hvd.rank()] if self.is_distributed else range(hvd.size())
        self.seen = []
        # Only wrap_optimizer broadcasts the parameters.
        self.model = make_model(seed=0 if self.reduces_in_step else self.ranks[0])

    def wrap(self, optimizer, model=None, **options):
        if not self.is_distributed:
            return optimizer
        if self.reduces_in_step:
            return self.hvd.DistributedOptimizer(optimizer, **self.options, **options)
        return self.hvd.wrap_optimizer(optimizer, model or self.model, **self.options, **options)

    def optimizer(self, part=None, model=None, **options):
        return self.wrap(sgd(part or self.model), model, **options)

    def inputs(self, step):
        return torch.cat([batch(rank, step) for rank in self.ranks])

    def loss(self, step, forward=None):
        forward = forward or (lambda x, _: self.model(x))
        losses = [forward(batch(rank, step), rank).square().mean() for rank in self.ranks]
        return sum(losses) / len(losses)

    def clip(self):
        self.seen.append(gradients(self.model))
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.1)

    def train(self, *optimizers, forward=None, passes=1):
        for step in range(3):
            self.model.zero_grad()
            for index in range(passes):
                self.loss(step + index, forward).backward()
            if self.reduces_in_step:
                for optimizer in optimizers:
                    optimizer.synchronize()
            self.clip()
            for optimizer in optimizers:
                with optimizer.skip_synchronize() if self.reduces_in_step else nullcontext():
                    optimizer.step()


def compare(hvd, loop, call="wrap_optimizer", **options):
    """Asserts that ``loop(run)`` leaves the same parameters and ``run.seen`` on both sides."""
    results = []
    for each in (options, None):
        loop(run := Run(hvd, each, call))
        results.append([run.seen, [x for x in run.model.parameters() if type(x) is nn.Parameter]])
    torch.testing.assert_close(*results)
