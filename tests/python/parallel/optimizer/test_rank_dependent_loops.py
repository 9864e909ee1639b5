"""If the ranks take different paths, DistributedOptimizer averages correctly or all ranks raise."""

from __future__ import annotations

from contextlib import suppress

import pytest
import torch
from hora.errors import UsageError
from torch import nn

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("GPU gradients are reduced in place"),
]


def make(hvd, count=2, **options):
    """Returns zeros, and an optimizer that subtracts their gradients."""
    model = nn.ParameterList([torch.zeros(4) for _ in range(count)])
    return model, hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), **options)


def backward(model, gradient):
    (sum(model).sum() * gradient).backward()


def values(model):
    return torch.cat([*model]).unique().tolist()


CLEARINGS = {
    "optimizer": lambda model, optimizer: optimizer.zero_grad(),
    "optimizer, in place": lambda model, optimizer: optimizer.zero_grad(set_to_none=False),
    "model": lambda model, optimizer: model.zero_grad(),
    "model, in place": lambda model, optimizer: model.zero_grad(set_to_none=False),
    "through .data": lambda model, optimizer: [p.grad.data.zero_() for p in model],
    "one gradient": lambda model, optimizer: setattr(model[0], "grad", None),
}


@pytest.mark.parametrize("overlap", [False, True])
def test_one_rank_may_retry_its_backward_pass(hvd, overlap):
    def run_out_of_memory(_gradient):
        raise MemoryError

    model, optimizer = make(hvd, overlap=overlap)
    if hvd.rank() == 0:
        with suppress(MemoryError), model[0].register_hook(run_out_of_memory):
            (model[0].exp() + model[1]).sum().mul(100).backward()
        optimizer.zero_grad()
    backward(model, hvd.rank() + 1.0)
    optimizer.step()
    assert values(model) == [-(hvd.size() + 1) / 2]


@pytest.mark.filterwarnings("ignore:.*skip_synchronize")
@pytest.mark.parametrize("others", ["step", "clip", "accumulate"])
@pytest.mark.parametrize(
    ("clearing", "count"),
    [*((name, 2) for name in CLEARINGS), ("model", 1), ("model, in place", 1)],
)
def test_result_that_one_rank_discards_raises_on_all(hvd, clearing, others, count):
    model, optimizer = make(hvd, count, overlap=others == "accumulate")
    backward(model, 8.0)
    if hvd.rank() == 0 or others != "step":
        optimizer.synchronize()
    if others == "clip":
        nn.utils.clip_grad_value_(model.parameters(), 4.0)
    if hvd.rank() == 0:
        CLEARINGS[clearing](model, optimizer)
    if hvd.rank() == 0 or others == "accumulate":
        backward(model, 1.0)
    culprit = "this" if hvd.rank() == 0 else "another"
    with pytest.raises(UsageError, match=f"{culprit} rank has discarded the reduced gradient"):
        optimizer.step()
    optimizer.zero_grad()
    backward(model, 1.0)
    optimizer.step()
    assert values(model) == [-1]


@pytest.mark.parametrize("passes", [1, 4])
@pytest.mark.parametrize("clearing", CLEARINGS)
def test_result_that_one_rank_discards_after_a_further_pass_raises_on_all(hvd, clearing, passes):
    model, optimizer = make(hvd, backward_passes_per_step=passes)
    backward(model, 8.0)
    optimizer.synchronize()
    if hvd.rank() == 0:
        backward(model, 1.0)
        CLEARINGS[clearing](model, optimizer)
    backward(model, 1.0)
    with pytest.raises(UsageError, match="has discarded the reduced gradient"):
        optimizer.step()


@pytest.mark.parametrize("clearing", [name for name in CLEARINGS if name != "one gradient"])
def test_all_ranks_may_discard_the_result_after_a_pass_of_one(hvd, clearing):
    model, optimizer = make(hvd)
    backward(model, 8.0)
    optimizer.synchronize()
    if hvd.rank() == 0:
        backward(model, 1.0)
    CLEARINGS[clearing](model, optimizer)
    backward(model, 1.0)
    optimizer.step()
    assert values(model) == [-1]


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("clears", [False, True])
def test_closure_may_follow_a_pass_of_one_rank(hvd, clears, overlap):
    model, optimizer = make(hvd, overlap=overlap)

    def closure():
        if clears:
            optimizer.zero_grad()
        backward(model, hvd.rank() + 1.0)

    if hvd.rank() == 0:
        backward(model, 8.0 * hvd.size())
    optimizer.step(closure)
    assert values(model) == [-(hvd.size() + 1) / 2 - (0 if clears else 8)]


def test_one_rank_may_read_before_a_step_with_a_closure(hvd):
    model, optimizer = make(hvd)
    backward(model, 8.0)
    if hvd.rank() == 0:
        list(optimizer.param_groups[0]["params"])
    optimizer.step(lambda: backward(model, 1.0))
    assert values(model) == [-9]


@pytest.mark.filterwarnings("ignore:.*skip_synchronize")
@pytest.mark.parametrize("clearing", [None, *CLEARINGS])
def test_idle_rank_may_treat_the_result_like_the_others(hvd, clearing):
    model, optimizer = make(hvd)
    backward(model, 8.0)
    optimizer.synchronize()
    if clearing is not None:
        CLEARINGS[clearing](model, optimizer)
    if hvd.rank() == 0:
        backward(model, hvd.size())
    optimizer.step()
    assert model[0].tolist() == [-1 if clearing else -9] * 4


def test_unused_parameter_does_not_count_as_discarded(hvd):
    model, optimizer = make(hvd)
    model[0].sum().backward()
    optimizer.synchronize()
    (model[min(hvd.rank(), 1)].sum() * hvd.size()).backward()
    optimizer.step()
    assert [parameter[0].item() for parameter in model] == [-2, 1 - hvd.size()]


def test_weight_may_follow_the_backward_pass(hvd):
    model, optimizer = make(hvd, overlap=True)
    backward(model, hvd.rank() + 1.0)
    optimizer.set_weight(hvd.rank() == 1)
    optimizer.step()
    assert values(model) == [-2]


def test_step_inside_skip_synchronize_reduces_local_gradients(hvd):
    model, optimizer = make(hvd)
    backward(model, hvd.rank() + 1.0)
    with optimizer.skip_synchronize():
        optimizer.step()
    assert values(model) == [-(hvd.size() + 1) / 2]


def test_broadcast_does_not_reduce_the_pass_of_one_rank(hvd):
    model, optimizer = make(hvd, overlap=True)
    if hvd.rank() == 0:
        backward(model, hvd.size())
    hvd.broadcast_optimizer_state(optimizer, 0)
    optimizer.step()
    assert values(model) == [-1]


@pytest.mark.parametrize("clearing", ["optimizer", "model"])
def test_loop_that_steps_the_wrapped_optimizer_raises(hvd, clearing):
    model = nn.ParameterList([torch.zeros(4)])
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = hvd.DistributedOptimizer(inner)

    def step():
        CLEARINGS[clearing](model, optimizer)
        backward(model, 1.0)
        inner.step()

    step()
    with pytest.raises(UsageError, match="called on the wrapped SGD, so each rank would train"):
        step()
    optimizer.step()
    assert not inner._optimizer_step_pre_hooks
