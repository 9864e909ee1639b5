"""step_in_backward gives the same parameters while keeping fewer gradients in memory."""

from __future__ import annotations

import copy

import pytest
import torch
from hora.errors import UsageError
from support.operations.rank_values import device_type, same_bits, seeded
from support.training.networks import network
from torch import nn

STEPS = 4
WIDTH = 700  # a layer's weight fills half a bucket


def linear_layers(count):
    return network([WIDTH] * (count + 1), activation=None)


def local_batch(rank, step):
    generator = seeded(100 * step + rank)
    return torch.randn(2, WIDTH, generator=generator)


def loss_of(model, rank, step):
    return model(local_batch(rank, step)).square().mean()


def train(hvd, make, passes=1, **options):
    model = linear_layers(8)
    inner = make(model.parameters())
    schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.9)
    optimizer = hvd.DistributedOptimizer(inner, backward_passes_per_step=passes, **options)
    for step in range(STEPS):
        for backward_pass in range(passes):
            loss_of(model, hvd.rank(), step * passes + backward_pass).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return model, optimizer


def assert_same(model, other):
    for actual, expected in zip(model.parameters(), other.parameters(), strict=True):
        assert same_bits(actual.detach(), expected.detach())


OPTIMIZERS = {
    "sgd": lambda p: torch.optim.SGD(p, lr=0.01, momentum=0.9, weight_decay=1e-3),
    "adamw": lambda p: torch.optim.AdamW(p, lr=1e-3),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=1e-3),
}


@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_result_matches_an_ordinary_step(hvd, kind, passes):
    model, optimizer = train(hvd, OPTIMIZERS[kind], passes, step_in_backward=True)
    other, ordinary = train(hvd, OPTIMIZERS[kind], passes)
    assert_same(model, other)
    actual, expected = optimizer.state_dict(), ordinary.state_dict()
    assert actual["param_groups"] == expected["param_groups"]
    assert actual["state"].keys() == expected["state"].keys()


def test_few_gradients_exist_at_a_time(hvd):
    """Counts the gradients at the end of the backward pass, when the first layer's is ready."""

    def gradients_at_the_end(**options):
        model = linear_layers(12)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        optimizer = hvd.DistributedOptimizer(inner, **options)
        seen = []
        model[0].weight.register_post_accumulate_grad_hook(
            lambda _: seen.append(sum(p.grad is not None for p in model.parameters()))
        )
        for step in range(2):
            loss_of(model, hvd.rank(), step).backward()
            optimizer.step()
            optimizer.zero_grad()
        return max(seen)

    assert gradients_at_the_end() >= 23
    assert gradients_at_the_end(step_in_backward=True) <= 12  # two buckets of at most six


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_result_matches_with_layers_that_some_ranks_skip(hvd):
    def run(**options):
        model = linear_layers(6)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        optimizer = hvd.DistributedOptimizer(inner, **options)
        for step in range(STEPS):
            model[1].requires_grad_(step % 2 == 0)
            used = [layer for i, layer in enumerate(model) if i != hvd.rank() + 2]
            loss_of(nn.Sequential(*used), hvd.rank(), step).backward()
            optimizer.step()
            optimizer.zero_grad()
        return model

    assert_same(run(step_in_backward=True), run())


def test_result_matches_with_compression_copies_and_added_parameters(hvd):
    def run(**options):
        model = linear_layers(3)
        more = nn.Parameter(torch.ones(WIDTH))
        inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.5)
        optimizer = hvd.DistributedOptimizer(inner, compression=hvd.Compression.bf16, **options)
        for step in range(STEPS):
            if step == 1:
                optimizer.add_param_group({"params": [more], "lr": 0.1})
            if step == 2:
                model, more, optimizer = copy.deepcopy((model, more, optimizer))
            (model(local_batch(hvd.rank(), step)) * more).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        return nn.ParameterList([*model.parameters(), more])

    assert_same(run(step_in_backward=True), run())


def test_features_that_need_all_gradients_are_rejected(hvd):
    model = linear_layers(2)

    def make(**options):
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        return hvd.DistributedOptimizer(inner, step_in_backward=True, **options)

    optimizer = make()
    scaler = torch.amp.GradScaler(device_type())
    scaler.scale(loss_of(model, hvd.rank(), 0)).backward()
    with pytest.raises(UsageError, match="GradScaler needs all gradients"):
        scaler.step(optimizer)
    optimizer.step()
    for call in (optimizer.synchronize, optimizer.skip_synchronize, lambda: optimizer.step(int)):
        with pytest.raises(UsageError, match="Remove that option"):
            call()
    for options in ({"groups": 1}, {"gradient_as_bucket_view": True}, {"op": hvd.Adasum}):
        with pytest.raises(UsageError, match="step_in_backward"):
            make(**options)
    with pytest.raises(UsageError, match="LBFGS"):
        hvd.DistributedOptimizer(torch.optim.LBFGS(model.parameters()), step_in_backward=True)
