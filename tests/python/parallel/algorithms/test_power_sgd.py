"""Multi-rank tests of PowerSGD."""

from __future__ import annotations

from itertools import pairwise

import pytest
import torch
from hora.errors import UsageError
from support.operations.rank_values import seeded
from torch import nn


def wrapped(hvd, model, **options):
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    algorithm = hvd.PowerSGD(min_rate=1, **options)
    return hvd.DistributedOptimizer(sgd, model.named_parameters(), algorithm=algorithm)


def same_on_all_ranks(hvd, tensor):
    gathered = hvd.allgather(tensor.reshape(1, -1))
    return all(torch.equal(gathered[0], each) for each in gathered)


def gradient(rank, low_rank):
    """Returns a rank's gradient: of rank 2 in a subspace common to all ranks, or random."""
    common = seeded(1)
    own = seeded(2 + rank)
    if not low_rank:
        return torch.randn(30, 20, generator=own)
    left, right = torch.randn(30, 2, generator=common), torch.randn(2, 20, generator=common)
    return left @ torch.diag(torch.rand(2, generator=own)) @ right


def steps(hvd, model, optimizer, count, low_rank):
    """Takes ``count`` steps and returns the sum of the gradients applied to the weight."""
    before = model.weight.detach().clone()
    for _ in range(count):
        model.weight.grad = gradient(hvd.rank(), low_rank)
        model.bias.grad = torch.full_like(model.bias, float(hvd.rank()))
        optimizer.step()
    return before - model.weight.detach()


@pytest.fixture
def model():
    torch.manual_seed(0)
    return nn.Linear(20, 30)


def mean(hvd, low_rank):
    each = [gradient(rank, low_rank) for rank in range(hvd.size())]
    return torch.stack(each).mean(0)


@pytest.mark.depends_on_size
def test_low_rank_gradient_is_exact(hvd, model):
    optimizer = wrapped(hvd, model, rank=2)
    applied = steps(hvd, model, optimizer, 1, low_rank=True)
    torch.testing.assert_close(applied, mean(hvd, low_rank=True), atol=1e-4, rtol=1e-4)
    assert same_on_all_ranks(hvd, model.weight.detach())
    torch.testing.assert_close(model.bias.grad, torch.full((30,), (hvd.size() - 1) / 2))


@pytest.mark.depends_on_size
def test_residual_is_applied_in_later_steps(hvd, model):
    optimizer = wrapped(hvd, model, rank=1)
    applied = steps(hvd, model, optimizer, 40, low_rank=False)
    expected = 40 * mean(hvd, low_rank=False)
    optimizer.flush()
    ((_, residual),) = optimizer.state_dict()["hvd"]["errors"].items()
    assert same_on_all_ranks(hvd, residual)
    torch.testing.assert_close(applied + residual, expected, atol=0.01, rtol=1e-3)
    assert (applied - expected).norm() < 0.5 * expected.norm()


@pytest.mark.depends_on_size
def test_overflow_skips_the_step_on_all_ranks(hvd, model):
    optimizer = wrapped(hvd, model)
    steps(hvd, model, optimizer, 2, low_rank=False)
    residuals = {name: e.clone() for name, e in optimizer.state_dict()["hvd"]["errors"].items()}
    before = model.weight.detach().clone()
    model.weight.grad = gradient(hvd.rank(), low_rank=False)
    if hvd.rank() == 0:
        model.weight.grad[3, 4] = float("inf")
    optimizer.step()
    assert torch.equal(model.weight, before)
    for name, residual in optimizer.state_dict()["hvd"]["errors"].items():
        assert torch.equal(residual, residuals[name])


def test_training_continues_identically_from_a_checkpoint(hvd, model):
    optimizer = wrapped(hvd, model)
    steps(hvd, model, optimizer, 3, low_rank=False)
    optimizer.flush()
    resumed_model = nn.Linear(20, 30)
    resumed_model.load_state_dict(model.state_dict())
    resumed = wrapped(hvd, resumed_model)
    resumed.load_state_dict(hvd.broadcast_object(optimizer.state_dict(), root_rank=0))
    steps(hvd, model, optimizer, 2, low_rank=False)
    steps(hvd, resumed_model, resumed, 2, low_rank=False)
    torch.testing.assert_close(resumed_model.weight, model.weight)


def test_invalid_arguments_are_rejected(hvd, model):
    with pytest.raises(UsageError, match=r"PowerSGD\(rank=0\)"):
        hvd.PowerSGD(rank=0)
    with pytest.raises(UsageError, match="groups"):
        hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=1.0), groups=1, algorithm=hvd.PowerSGD()
        )


def test_large_network_is_compressed_140_times(hvd):
    sizes = 512, 1024, 1024, 512
    model = nn.Sequential(*(nn.Linear(*pair) for pair in pairwise(sizes)))
    optimizer = wrapped(hvd, model, rank=2)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    before = hvd.metrics()["submitted_bytes"]
    optimizer.step()
    numbers = sum(parameter.numel() for parameter in model.parameters())
    assert 4 * numbers > 140 * (hvd.metrics()["submitted_bytes"] - before)
