"""The handlers of autograd's engine have one order, whichever a script uses first."""

from __future__ import annotations

import itertools

import pytest
import torch
from hora.torch_patches import backward_calls
from hora.torch_patches.backward_calls import Layer

pytestmark = [pytest.mark.torch_version, pytest.mark.torch_api]


@pytest.mark.parametrize("first_uses", list(itertools.permutations(Layer)))
def test_order_of_the_handlers_does_not_depend_on_their_first_use(monkeypatch, first_uses):
    monkeypatch.setattr(
        torch.autograd, "_engine_run_backward", torch.autograd.graph._engine_run_backward
    )
    layers, entered = backward_calls._Layers(), []

    def handler_of(layer):
        def handler(engine, call):
            entered.append((layer, call.create_graph, call.accumulate_grad, len(call.inputs)))
            return engine(call)

        return handler

    for layer in first_uses:
        layers.add(layer, handler_of(layer))
    leaf = torch.tensor(3.0, requires_grad=True)
    (gradient,) = torch.autograd.grad(leaf.square(), leaf, create_graph=True)
    gradient.backward()
    assert leaf.grad == 2
    outermost_first = sorted(Layer, reverse=True)
    assert outermost_first[0] is Layer.DIVIDED
    assert entered == [
        *((each, True, False, 1) for each in outermost_first),
        *((each, False, True, 0) for each in outermost_first),
    ]
