"""Loops that are right in one process are right with a wrapped optimizer, or all ranks raise."""

from __future__ import annotations

import copy
from contextlib import suppress

import pytest
import torch
from hora.errors import UsageError
from support.operations.rank_values import seeded
from torch import nn
from torch.utils.checkpoint import checkpoint

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("GPU gradients are reduced in place"),
]


def sgd(*modules):
    return torch.optim.SGD(nn.ModuleList(modules).parameters(), lr=0.1, momentum=0.9)


def loss_of(model, inputs):
    return model(inputs).square().mean()


def gan(data, wrap):
    generator = nn.Linear(8, 8)
    discriminator = nn.Linear(8, 1)
    optimizers = [wrap(sgd(generator)), wrap(sgd(discriminator))]
    for step in range(8):
        discriminator.zero_grad()
        fake = generator(data(step))
        nn.functional.softplus(-discriminator(data(100 + step))).mean().backward()
        nn.functional.softplus(discriminator(fake.detach())).mean().backward()
        optimizers[1].step()
        generator.zero_grad()
        nn.functional.softplus(-discriminator(fake)).mean().backward()
        optimizers[0].step()
    optimizers[1].step()
    return nn.Sequential(generator, discriminator)


def skipped_batch(data, wrap):
    model = nn.Linear(8, 2)
    optimizer = wrap(sgd(model))
    for step in range(4):
        optimizer.zero_grad()
        loss_of(model, data(step)).backward()
        if step != 2:
            optimizer.step()
    return model


def accumulation(data, wrap):
    model = nn.Linear(8, 2)
    optimizer = wrap(sgd(model))
    for step in range(6):
        loss_of(model, data(step)).backward()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
    return model


def accumulation_in_a_closure(data, wrap):
    model = nn.Linear(8, 2)
    optimizer = wrap(sgd(model))

    def closure():
        optimizer.zero_grad()
        for part in range(2):
            loss_of(model, data(part)).backward()

    for _ in range(3):
        optimizer.step(closure)
    return model


def rollback(data, wrap):
    model = nn.Linear(8, 2)
    optimizer = wrap(sgd(model))
    for step in range(6):
        if step == 1:
            saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        optimizer.zero_grad()
        (loss_of(model, data(step)) * (torch.nan if step == 3 else 1)).backward()
        if step == 3:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        else:
            optimizer.step()
    return model


def layer_in_two_reentrant_checkpoints(data, wrap):
    model = nn.Linear(8, 8)
    optimizer = wrap(sgd(model))
    for step in range(3):
        optimizer.zero_grad()
        hidden = checkpoint(model, data(step).requires_grad_(), use_reentrant=True)
        checkpoint(model, hidden, use_reentrant=True).square().mean().backward()
        optimizer.step()
    return model


def encoder_in_two_optimizers(data, wrap):
    encoder, *heads = (nn.Linear(8, 8) for _ in range(3))
    optimizers = [wrap(sgd(encoder, head)) for head in heads]
    for step in range(3):
        for optimizer in optimizers:
            optimizer.zero_grad()
        sum(loss_of(head, encoder(data(step))) for head in heads).backward()
        for optimizer in optimizers:
            optimizer.step()
    return nn.Sequential(encoder, *heads)


def mode_switch_after_a_discarded_pass(data, wrap):
    class ScheduleFree(torch.optim.SGD):
        def eval(self):
            pass

    model = nn.Linear(8, 2)
    optimizer = wrap(ScheduleFree(model.parameters(), lr=0.1))
    for step in range(2):
        loss_of(model, data(step)).backward()
        model.zero_grad()
        loss_of(model, data(step)).backward()
        optimizer.step()
    loss_of(model, data(2)).backward()
    model.zero_grad()
    optimizer.eval()
    return model


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    "loop",
    [
        gan,
        skipped_batch,
        accumulation,
        accumulation_in_a_closure,
        rollback,
        layer_in_two_reentrant_checkpoints,
        encoder_in_two_optimizers,
        mode_switch_after_a_discarded_pass,
    ],
)
def test_loop_equals_one_process(hvd, loop, overlap):
    def batch(step, rank=hvd.rank()):  # noqa: B008
        return torch.randn(4, 8, generator=seeded(10 * step + rank))

    def global_batch(step):
        return torch.cat([batch(step, rank) for rank in range(hvd.size())])

    torch.manual_seed(0)
    expected = loop(global_batch, lambda optimizer: optimizer)
    torch.manual_seed(0)
    actual = loop(batch, lambda optimizer: hvd.DistributedOptimizer(optimizer, overlap=overlap))
    torch.testing.assert_close(actual.state_dict(), expected.state_dict())


# --- ranks that take different paths ---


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
