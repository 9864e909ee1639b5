"""Builds the networks of the optimizer tests, and compares their parameters."""

from __future__ import annotations

from itertools import pairwise

import torch
from torch import nn


def network(widths, activation=nn.Tanh, seed=0):
    """Returns linear layers with an activation between them, unless ``activation`` is None."""
    torch.manual_seed(seed)
    model = nn.Sequential()
    for inputs, outputs in pairwise(widths):
        if len(model) > 0 and activation is not None:
            model.append(activation())
        model.append(nn.Linear(inputs, outputs))
    return model


def assert_close(actual, expected, atol=1e-5, rtol=0):
    """Asserts that two tensors, or the parameters of two models, are equal within a tolerance."""
    if isinstance(actual, nn.Module):
        actual, expected = dict(actual.named_parameters()), dict(expected.named_parameters())
    torch.testing.assert_close(actual, expected, atol=atol, rtol=rtol)
