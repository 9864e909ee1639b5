"""A script cannot tell the wrapper from its own optimizer, or from Horovod's wrapper."""

from __future__ import annotations

import inspect

import pytest
import torch
from hora.errors import UsageError
from torch import nn

pytestmark = [pytest.mark.once, pytest.mark.torch_api]


class Recording(torch.optim.SGD):
    """Returns the arguments of each call."""

    def zero_grad(self, *args, **kwargs):
        return args, kwargs

    def step(self, *args, **kwargs):
        return args, kwargs

    def state_dict(self, *args, **kwargs):
        return args, kwargs

    def load_state_dict(self, *args, **kwargs):
        return args, kwargs


@pytest.fixture
def weight():
    return nn.Parameter(torch.zeros(2))


@pytest.mark.parametrize(
    ("method", "args", "kwargs"),
    [
        ("zero_grad", (), {}),
        ("zero_grad", (False,), {}),
        ("zero_grad", (), {"set_grads_to_None": True}),
        ("step", (), {}),
        ("step", (None,), {}),
        ("step", (), {"closure": None}),
        ("step", (0.25,), {"epoch": 3}),
        ("state_dict", (), {"gather": True}),
        ("load_state_dict", ({},), {"strict": False}),
    ],
)
def test_wrapped_method_gets_exactly_the_arguments(hvd, weight, method, args, kwargs):
    optimizer = hvd.DistributedOptimizer(Recording([weight]))
    assert getattr(optimizer, method)(*args, **kwargs) == (args, kwargs)


def test_closure_keeps_its_form(hvd, weight):
    optimizer = hvd.DistributedOptimizer(Recording([weight]))
    args, kwargs = optimizer.step(3, closure=lambda: float(hvd.rank()))
    assert args == (3,)
    assert kwargs["closure"]() == 0.5
    (closure, other), kwargs = optimizer.step(lambda: float(hvd.rank()), 3)
    assert (closure(), other, kwargs) == (0.5, 3, {})


def test_default_of_the_wrapped_zero_grad_applies(hvd, weight):
    class KeepsGradients(torch.optim.SGD):
        def zero_grad(self, set_to_none=False):
            super().zero_grad(set_to_none)

    optimizer = hvd.DistributedOptimizer(KeepsGradients([weight]))
    weight.sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    assert weight.grad.tolist() == [0, 0]


def test_libraries_find_the_usual_parameters(hvd, weight):
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight]))
    assert "set_to_none" in inspect.signature(optimizer.zero_grad).parameters
    assert "closure" in inspect.signature(optimizer.step).parameters


def test_options_can_be_assigned_between_steps(hvd, weight):
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), overlap=True)

    def step():
        optimizer.zero_grad()
        weight.sum().backward()
        optimizer.step()
        return weight.grad[0].item()

    assert step() == 1
    optimizer.op = hvd.Sum
    assert step() == hvd.size()
    optimizer.op = hvd.Average
    optimizer.gradient_predivide_factor = 4.0
    optimizer.sparse_as_dense = True
    optimizer.backward_passes_per_step = 2
    assert step() == 1
    assert (optimizer.gradient_predivide_factor, optimizer.backward_passes_per_step) == (4.0, 2)
    optimizer.synchronize()
    with pytest.raises(UsageError, match="sparse_as_dense cannot change during a step"):
        optimizer.sparse_as_dense = False


def test_number_of_passes_may_change_after_a_backward_pass(hvd, weight):
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=1.0), overlap=True)
    (weight.sum() * hvd.rank()).backward()
    optimizer.set_backward_passes_per_step(2)
    weight.sum().backward()
    optimizer.step()
    assert weight.tolist() == [-1.5, -1.5]


def test_groups_may_name_parameters_that_the_optimizer_lacks(engine, hvd):
    model = nn.ParameterList([torch.zeros(2) for _ in range(3)])
    sgd = torch.optim.SGD(model[:2].parameters(), lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), groups=[list(model)])
    sum(model).sum().backward()
    optimizer.step()
    assert len(engine.calls) == 1
    assert [parameter[0].item() for parameter in model] == [-1, -1, 0]


def test_sparse_gradient_stays_the_same_tensor(hvd):
    table = nn.Embedding.from_pretrained(torch.zeros(2, 1), freeze=False, sparse=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(table.parameters()))
    table(torch.tensor([hvd.rank()])).sum().backward()
    gradient = table.weight.grad
    optimizer.synchronize()
    assert gradient is table.weight.grad
    assert gradient.to_dense().flatten().tolist() == [0.5, 0.5]


def test_horovods_own_class_starts_a_new_step_after_load_state_dict(hvd, weight):
    from hora.horovod.optimizer import _DistributedOptimizer

    kind = type("SGD", (torch.optim.SGD,), dict(_DistributedOptimizer.__dict__))
    optimizer = kind(torch.optim.SGD([weight], lr=1.0).param_groups)
    (100 * weight.sum()).backward()
    optimizer.load_state_dict(optimizer.state_dict())
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    assert weight.tolist() == [-1, -1]
