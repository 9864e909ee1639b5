"""A model with four parameters, for tests that count an optimizer's operations."""

from __future__ import annotations

import torch

from support.training.networks import network


def small_model():
    return network([4, 3, 2], torch.nn.ReLU, seed=3)


def small_loss(model):
    return model(torch.ones(5, 4)).square().sum()


def wrapped(hvd, model, **options):
    """Returns a distributed SGD that, by default, submits gradients during the backward pass."""
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    return hvd.DistributedOptimizer(sgd, model.named_parameters(), **{"overlap": True} | options)
