"""An error in the backward pass of a divided call reaches all ranks, wherever they wait."""

from __future__ import annotations

import copy
import gc
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.depends_on_size,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
]


@pytest.fixture(autouse=True)
def next_call_works(hvd):
    gc.collect()
    yield
    assert hvd.data_parallel(torch.neg)(torch.arange(5)).tolist() == [0, -1, -2, -3, -4]


class Fault(nn.Module):
    """Runs out of memory in the backward pass, while ``is_active`` is set."""

    is_active = False

    def forward(self, inputs):
        outputs = inputs + 0
        if self.is_active and outputs.requires_grad:
            outputs.register_hook(self.fail)
        return outputs

    @staticmethod
    def fail(_):
        raise torch.OutOfMemoryError("out of memory")


def network(norm):
    # The last gradient is large, so its reduction is in flight when the pass fails.
    layers = nn.Linear(3, 4), norm(4), nn.Linear(4, 4), Fault(), nn.Linear(4, 100_000)
    return nn.Sequential(*layers).double()


FORWARDS = {
    "one call": lambda model, divide, x: divide(model)(x),
    "two calls": lambda model, divide, x: divide(model[2:])(divide(model[:2])(x)),
    "after the call": lambda model, divide, x: model[2:](divide(model[:2])(x)),
    "checkpoint inside": lambda model, divide, x: divide(
        lambda y: checkpoint(model[2:], model[:2](y), use_reentrant=True)
    )(x),
    "checkpoint around": lambda model, divide, x: model[2:](
        checkpoint(divide(model[:2]), x.clone().requires_grad_(), use_reentrant=True)
    ),
}


def train(model, optimizer, forward, batches, is_failing):
    skipped = []
    for index, inputs in enumerate(batches):
        model[3].is_active = is_failing and index in (0, 2, 3)
        optimizer.zero_grad()
        try:
            forward(inputs).square().mean().backward()
        except torch.OutOfMemoryError:
            skipped.append(index)
            continue
        optimizer.step()
    return skipped


@pytest.mark.parametrize("failing", ["first", "last", "all"])
@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("forward", FORWARDS)
def test_all_ranks_skip_the_batch(hvd, forward, is_wrapped, failing):
    has_norm = forward == "one call"
    single = network(nn.BatchNorm1d if has_norm else nn.LayerNorm)
    model, batches = copy.deepcopy(single), torch.randn(5, 8, 3).double()
    model = hvd.convert_sync_batchnorm(model) if has_norm else model
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = hvd.wrap_optimizer(optimizer, model) if is_wrapped else optimizer
    is_failing = hvd.rank() == {"first": 0, "last": hvd.size() - 1, "all": hvd.rank()}[failing]
    divided = partial(FORWARDS[forward], model, hvd.data_parallel)
    assert train(model, optimizer, divided, batches, is_failing) == [0, 2, 3]
    train(single, torch.optim.SGD(single.parameters(), 0.1), single, batches, is_failing=True)
    assert_close(list(model.parameters()), list(single.parameters()))


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_error_on_all_ranks_keeps_the_gradients_and_on_one_discards_them(hvd, is_wrapped):
    single, inputs = network(nn.LayerNorm), torch.randn(7, 3).double()
    model = hvd.data_parallel(copy.deepcopy(single))
    plain = torch.optim.SGD(model.parameters())
    _optimizer = hvd.wrap_optimizer(plain, model) if is_wrapped else None
    for each in single, model:
        each(inputs).mean().backward()
        each[3].is_active = True
        with pytest.raises(torch.OutOfMemoryError):
            each(inputs).mean().backward()
    assert_close(*([x.grad for x in each.parameters()] for each in (model, single)))
    model[3].is_active = hvd.rank() == 1
    with pytest.raises(torch.OutOfMemoryError) as raised:
        model(inputs).mean().backward()
    assert "on rank 1, so all ranks have discarded the gradients" in raised.value.__notes__[-1]
    assert all(each.grad is None for each in model.parameters())


def test_ranks_with_different_gradients_in_flight(hvd):
    experts, fault = nn.ModuleList(nn.Linear(2, 300_000) for _ in range(hvd.size())), Fault()
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(experts.parameters()), experts)
    call = hvd.data_parallel(lambda x: fault(experts[hvd.rank()](x)).sum(1))
    for fails in False, True, False:
        fault.is_active = fails and hvd.rank() == 0
        with pytest.raises(torch.OutOfMemoryError) if fails else nullcontext():
            call(torch.ones(hvd.size(), 2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


def test_error_in_autograd_grad(hvd):
    model = network(nn.LayerNorm)
    model[3].is_active = hvd.rank() == 1
    loss = hvd.data_parallel(model)(torch.randn(7, 3).double()).sum()
    with pytest.raises(torch.OutOfMemoryError):
        torch.autograd.grad(loss, model[0].weight)


@pytest.mark.parametrize("has_total", [False, True])
def test_ranks_that_have_ended_the_pass_raise_in_their_next_call(hvd, has_total):
    model, inputs = network(nn.LayerNorm), torch.randn(7, 3).double()
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    model[3].is_active = hvd.rank() == 1
    call = hvd.data_parallel((lambda x: hvd.batch_sum(model(x).sum())) if has_total else model)

    def accumulate():
        with optimizer.no_sync():
            call(inputs).sum().backward()
        call(inputs)

    with pytest.raises(hvd.UsageError, match=r"rank 1 \(OutOfMemoryError: out of .*remove no_sync"):
        accumulate()


def test_collective_of_the_script_learns_of_the_error(hvd):
    model = hvd.data_parallel(network(nn.LayerNorm))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    model[3].is_active = hvd.rank() == 1
    inputs = torch.randn(7, 3).double()

    def accumulate_and_log():
        with optimizer.no_sync():
            model(inputs).sum().backward()
        with pytest.raises(hvd.MismatchError, match=r"allreduce.*has raised on rank 1 \(OutOfM"):
            hvd.allreduce(inputs)
        model(inputs)

    with pytest.raises(hvd.UsageError, match="already ended that pass"):
        accumulate_and_log()
