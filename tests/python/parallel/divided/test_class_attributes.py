"""A divided call finds the networks that the script keeps in the attributes of classes."""

from __future__ import annotations

import copy

import pytest
import torch
from hora.torch.divided.checks.references import References
from torch import nn

pytestmark = [pytest.mark.once, pytest.mark.ranks(2), pytest.mark.torch_version]


def functions_with(first, second):
    """Returns functions that call one of two networks, by the way in which they reach it."""

    class Base:
        experts = first, second

    class Loss(Base):
        def __call__(self, x, choice):
            return self.experts[choice[0]](x)

        @classmethod
        def of_class(cls, x, choice):
            return cls.experts[choice[0]](x)

    class Criterion(Base, nn.Module):
        forward = Loss.__call__

    return {
        "instance": Loss(),
        "class": lambda x, choice: Loss.experts[choice[0]](x),
        "class method": lambda x, choice: Loss.of_class(x, choice),  # noqa: PLW0108
        "module": Criterion(),
    }


@pytest.mark.parametrize("way", ["instance", "class", "class method", "module"])
def test_networks_with_equal_values_get_the_gradients_of_one_process(hvd, way):
    """Neither their shapes nor their values identify the networks, and each rank uses one."""
    first = nn.Linear(3, 1).double()
    networks = nn.ModuleList([first, copy.deepcopy(first)])
    expected = copy.deepcopy(networks)
    x, choices = torch.randn(hvd.size(), 3).double(), torch.arange(hvd.size()) % 2
    torch.stack([expected[y](row) for row, y in zip(x, choices, strict=True)]).sum().backward()
    hvd.data_parallel(functions_with(*networks)[way])(x, choices).sum().backward()
    for found, wanted in zip(networks.parameters(), expected.parameters(), strict=True):
        torch.testing.assert_close(found.grad, wanted.grad)


def test_search_takes_the_attribute_that_hides_the_others_and_runs_no_property():
    class Base:
        head, body = nn.Tanh(), nn.Tanh()

    class Step(Base):
        head, body = nn.ReLU(), nn.ReLU()
        scale = property(lambda _: pytest.fail("the search has run a property"))

        def __call__(self, x):
            return self.head(self.body(x)) * self.scale

    step = Step()
    step.body = nn.GELU()
    assert References(step, ()).modules == {"self.head": Step.head, "self.body": step.body}
