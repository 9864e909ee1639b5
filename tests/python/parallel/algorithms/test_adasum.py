"""DistributedOptimizer with op=Adasum."""

from __future__ import annotations

import copy

import pytest
import torch
from hora.errors import PeerFailedError, UsageError
from support.operations.rank_values import assert_same_everywhere, device_type, seeded
from torch import nn


def adasum(hvd, parameters, **options):
    return hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=1.0), op=hvd.Adasum, **options)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_equal_steps_are_averaged(hvd):
    weight = nn.Parameter(torch.ones(4))
    optimizer = adasum(hvd, [weight])
    (weight * torch.tensor([1.0, 2.0, 3.0, 4.0])).sum().backward()
    optimizer.step()
    torch.testing.assert_close(weight, torch.tensor([0.0, -1.0, -2.0, -3.0]))


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_orthogonal_steps_add_up(hvd):
    weight = nn.Parameter(torch.zeros(hvd.size()))
    optimizer = adasum(hvd, [weight])
    weight[hvd.rank()].backward()
    optimizer.step()
    torch.testing.assert_close(weight, -torch.ones(hvd.size()))


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
def test_two_ranks_follow_the_formula(hvd):
    pair = hvd.add_process_set([0, 1]) if hvd.size() > 2 else hvd.global_process_set
    generator = seeded(5)
    gradients = [torch.randn(3, 5, generator=generator) for _ in range(2)]
    weight = nn.Parameter(torch.zeros(3, 5))
    optimizer = adasum(hvd, [weight], process_set=pair)
    if pair.included():
        (weight * gradients[hvd.rank()]).sum().backward()
        optimizer.step()
        a, b = (-g for g in gradients)
        dot = (a * b).sum()
        expected = (1 - dot / (2 * (a * a).sum())) * a + (1 - dot / (2 * (b * b).sum())) * b
        torch.testing.assert_close(weight.detach(), expected)
    hvd.remove_process_set(pair)  # does nothing for the global set


@pytest.mark.depends_on_size
@pytest.mark.parametrize("compression", ["none", "bf16"])
def test_training_converges_and_ranks_agree(hvd, compression):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.Adam(model.parameters(), lr=0.02),
        model.named_parameters(),
        getattr(hvd.Compression, compression),
        op=hvd.Adasum,
    )
    generator = seeded(hvd.rank())
    inputs = torch.randn(64, 6, generator=generator)
    targets = inputs[:, :1] - inputs[:, 1:2]
    losses = []
    for _ in range(40):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
    assert losses[-1] < 0.3 * losses[0]
    assert_same_everywhere(hvd, model)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.ranks(2)
def test_a_rank_that_overflows_contributes_nothing(hvd):
    weight = nn.Parameter(torch.zeros(2))
    optimizer = adasum(hvd, [weight])
    scaler = torch.amp.GradScaler(device_type(), init_scale=4.0)
    overflows = hvd.rank() == hvd.size() - 1
    scaler.scale(weight.sum() * (float("inf") if overflows else 1.0)).backward()
    scaler.step(optimizer)
    scaler.update()
    torch.testing.assert_close(weight.detach(), torch.full((2,), -1.0))
    assert scaler.get_scale() == (2.0 if overflows else 4.0)


# --- With the same gradients on every rank, whose Adasum is that gradient ---


def network():
    torch.manual_seed(3)
    return torch.nn.Linear(4, 2)


def adasum_adam(hvd, model, **options):
    adam = torch.optim.Adam(model.parameters(), lr=0.1)
    return hvd.DistributedOptimizer(adam, model.named_parameters(), op=hvd.Adasum, **options)


def backward(model):
    model(torch.ones(3, 4)).square().sum().backward()


def test_step_is_local_and_updates_are_combined(engine, hvd):
    model = network()
    reference = network()
    optimizer = adasum_adam(hvd, model)
    plain = torch.optim.Adam(reference.parameters(), lr=0.1)
    assert isinstance(optimizer, hvd.DistributedOptimizer)
    for _ in range(2):
        for m, o in ((model, optimizer), (reference, plain)):
            o.zero_grad()
            backward(m)
            o.step()
    for actual, expected in zip(model.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(actual, expected)
    assert {call.reduce_op for call in engine.calls} == {hvd.Adasum}
    assert engine.names == ["DistributedOptimizer.0.weight", "DistributedOptimizer.0.bias"] * 2


@pytest.mark.once
def test_op_may_be_the_fifth_argument(hvd):
    sgd = torch.optim.SGD(network().parameters(), lr=1.0)
    optimizer = hvd.DistributedOptimizer(sgd, None, hvd.Compression.none, 1, hvd.Adasum)
    assert "Adasum" in repr(optimizer)
    assert "Adasum" in repr(copy.deepcopy(optimizer))


def test_gradients_stay_local(engine, hvd):
    model = network()
    optimizer = adasum_adam(hvd, model, backward_passes_per_step=2)
    for _ in range(2):
        with optimizer.no_sync():
            backward(model)
    with pytest.warns(RuntimeWarning, match="Adasum does not reduce gradients"):
        optimizer.synchronize()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    with optimizer.skip_synchronize():
        assert engine.calls == []
        optimizer.step()
    assert len(engine.calls) == 2


def test_updates_are_compressed(engine, hvd):
    model = network()
    optimizer = adasum_adam(hvd, model, compression=hvd.Compression.bf16)
    before = model.weight.detach().clone()
    backward(model)
    optimizer.step()
    assert {call.input.dtype for call in engine.calls} == {torch.bfloat16}
    change = model.weight - before
    torch.testing.assert_close(change.abs(), torch.full_like(change, 0.1), rtol=0.01, atol=0)


def test_failed_step_restores_the_parameters(engine, hvd):
    model = network()
    optimizer = adasum_adam(hvd, model)
    before = copy.deepcopy(model.state_dict())
    backward(model)
    engine.failure = PeerFailedError("rank 1 is gone")
    with pytest.raises(PeerFailedError):
        optimizer.step()
    assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())


def test_closures_are_local(engine, hvd):
    model = network()
    lbfgs = torch.optim.LBFGS(model.parameters(), max_iter=3)
    optimizer = hvd.DistributedOptimizer(lbfgs, op=hvd.Adasum)
    losses = []

    def closure():
        optimizer.zero_grad()
        loss = model(torch.ones(3, 4)).square().sum()
        loss.backward()
        losses.append(loss.item())
        return loss

    assert optimizer.step(closure).item() == losses[0]
    assert len(losses) > 1
    assert len(engine.calls) == 2


def test_frozen_parameters_are_not_sent(engine, hvd):
    model = network()
    model.bias.requires_grad_(False)
    optimizer = adasum_adam(hvd, model)
    backward(model)
    optimizer.step()
    assert engine.names == ["DistributedOptimizer.0.weight"]


def test_single_rank_sends_nothing(engine, hvd):
    model = network()
    alone = [hvd.add_process_set([rank]) for rank in range(hvd.size())][hvd.rank()]
    engine.calls.clear()
    optimizer = adasum_adam(hvd, model, process_set=alone)
    backward(model)
    optimizer.step()
    assert engine.calls == []


@pytest.mark.once
@pytest.mark.parametrize("options", [{"groups": 1}, {"sparse_as_dense": True}])
def test_gradient_options_are_rejected(hvd, options):
    with pytest.raises(UsageError, match="op=Adasum combines updates"):
        adasum_adam(hvd, network(), **options)
    with pytest.raises(UsageError, match="requires op=Average"):
        adasum_adam(hvd, network(), gradient_predivide_factor=2.0)
