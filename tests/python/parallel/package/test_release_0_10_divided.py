"""The divided modules that release 0.10.0 has pickled are still divided, with their options."""

from __future__ import annotations

import pytest
import torch
from release_0_10 import divided

pytestmark = [pytest.mark.once, pytest.mark.ranks(2)]


def load(name):
    """Returns the module, and a list that gets the shape of the first argument of each call."""
    module, shapes = torch.load(divided.DATA_FILE, weights_only=False)[name], []
    module.register_forward_pre_hook(lambda _, args: shapes.append(tuple(args[0].shape)))
    return module, shapes


def test_module_with_the_default_options(hvd):
    (layers, shapes), expected = load("layers"), divided.make_layers()
    inputs = torch.linspace(0, 1, 8).view(4, 2)
    torch.testing.assert_close(layers(inputs), expected(inputs))
    torch.testing.assert_close(layers.state_dict(), expected.state_dict())
    assert shapes == [(2, 2)] and len(layers) == 2


def test_module_with_all_options(hvd):
    pooling, shapes = load("pooling")
    tokens = torch.arange(48).view(8, 6) % 5
    arguments = tokens, (torch.arange(6) < 3).expand(8, 6), torch.tensor([2.0, 3.0])
    torch.testing.assert_close(pooling(*arguments), divided.Pooling()(*arguments))
    ((rows, positions),) = shapes
    assert (rows > 4 if hvd.rank() == 0 else rows < 4) and positions < 6
