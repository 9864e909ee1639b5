"""Ranks that average with neighbours: what a round does, and where all of them end."""

from __future__ import annotations

import pytest
import torch
from hora.errors import MismatchError, UsageError
from rank_values import same_bits
from ridge import Ridge
from torch import nn

pytestmark = pytest.mark.any_backend

TOPOLOGIES = "ring", "exp2", "one-peer exp2", "full"


def wrapped(hvd, weight, lr=0.0, **options):
    sgd = torch.optim.SGD([weight], lr=lr)
    return hvd.DistributedOptimizer(sgd, algorithm=hvd.Gossip(**options))


def step(optimizer, weight, gradient=1.0):
    weight.grad = torch.full_like(weight, gradient)
    optimizer.step()


def lopsided(rank, size, number):
    """The first one sends to all, the others to the next: some give more than they get."""
    targets = [set(range(1, size))] + [{(other + 1) % size} for other in range(1, size)]
    weights = [1 / (1 + len(others)) for others in targets]
    receive = {other: weights[other] for other in range(size) if rank in targets[other]}
    return dict.fromkeys(targets[rank], weights[rank]), receive


def matrix_of(topology, size, number=0):
    """Entry (i, j): how much of rank j's parameters rank i has after the round."""
    mixing = torch.zeros(size, size, dtype=torch.float64)
    for rank in range(size):
        send, _ = topology(rank, size, number)
        mixing[rank, rank] = 1 - sum(send.values())
        for other, weight in send.items():
            mixing[other, rank] = weight
    return mixing


def column(hvd):
    return torch.arange(1.0, hvd.size() + 1, dtype=torch.float64)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_a_round(hvd, name):
    from hora.torch.algorithms.topologies import resolve_topology

    weight = nn.Parameter(torch.full((2, 3), hvd.rank() + 1.0))
    optimizer = wrapped(hvd, weight, topology=name, every=2)
    expected = column(hvd)
    for number in range(3):
        step(optimizer, weight)
        assert weight[0, 0].item() == pytest.approx(expected[hvd.rank()].item())
        step(optimizer, weight)
        mixing = matrix_of(resolve_topology(name), hvd.size(), number)
        torch.testing.assert_close(mixing.sum(1), torch.ones(hvd.size(), dtype=torch.float64))
        expected = mixing @ expected
        torch.testing.assert_close(
            weight.detach().double(), torch.full((2, 3), expected[hvd.rank()].item()).double()
        )
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), torch.full((2, 3), column(hvd).mean().item()))
    assert same_bits(hvd.broadcast(weight.detach(), 0), weight.detach())


@pytest.mark.ranks(3)
def test_shares_correct_what_is_lopsided(hvd):
    """In 60 rounds all have the mean, where the matrix alone would lead somewhere else."""
    weight = nn.Parameter(torch.full((2,), hvd.rank() + 1.0))
    optimizer = wrapped(hvd, weight, topology=lopsided)
    for _ in range(60):
        step(optimizer, weight)
    mean = column(hvd).mean()
    assert abs(weight[0].item() - mean) <= 1e-6 * mean
    uncorrected = torch.linalg.matrix_power(matrix_of(lopsided, hvd.size()), 60) @ column(hvd)
    assert (uncorrected - mean).abs().max() > 0.1 * mean


def test_steps_during_a_round_count_on_top(hvd):
    """The sum over the ranks is that of all their steps, whatever is under way."""
    weight = nn.Parameter(torch.zeros(2))
    optimizer = wrapped(hvd, weight, lr=1.0, overlap=True)
    for _ in range(4):
        step(optimizer, weight, hvd.rank() + 1.0)
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), torch.full((2,), -4 * column(hvd).mean().item()))


@pytest.mark.parametrize("topology", ["exp2", "one-peer exp2"])
@pytest.mark.parametrize("codec", ["BF16", "FP16", "Int8", "Int4"])
def test_codecs_lose_nothing_in_the_end(hvd, codec, topology):
    """Ranks come to the mean of all, which rounded parameters would miss by 1/15 to 1/500."""
    torch.manual_seed(hvd.rank())
    weight = nn.Parameter(torch.randn(3, 100))
    mean = hvd.allreduce(weight.detach())
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([weight], lr=0.0),
        algorithm=hvd.Gossip(topology),
        compression=getattr(hvd, codec)(inside_hosts=True),
    )
    for _ in range(25):
        step(optimizer, weight)
    torch.testing.assert_close(weight.detach(), mean, rtol=0, atol=1e-5)
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), mean, rtol=0, atol=1e-6)
    assert same_bits(hvd.broadcast(weight.detach(), 0), weight.detach())


@pytest.mark.ranks(2)
def test_a_parameter_that_is_exchanged(hvd):
    """The mean goes on for those that stay, whatever share of it each rank has."""

    def topology(rank, size, number):
        own = {each: {(each + 1) % size: 0.5 / (each + 1)} for each in range(size)}
        return own[rank], {each: to[rank] for each, to in own.items() if rank in to}

    old, kept = (nn.Parameter(torch.full((2,), hvd.rank() + 1.0)) for _ in range(2))
    sgd = torch.optim.SGD([old, kept], lr=0.0)
    optimizer = hvd.DistributedOptimizer(sgd, algorithm=hvd.Gossip(topology))
    new = nn.Parameter(torch.full((5,), 7.0))
    for first in (old, new, new):
        optimizer.param_groups[0]["params"][0] = first
        step(optimizer, first)
    optimizer.flush()
    torch.testing.assert_close(new.detach(), torch.full((5,), 7.0))
    torch.testing.assert_close(kept.detach(), torch.full((2,), column(hvd).mean().item()))


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["Gossip", "LocalSGD"])
def test_a_part_of_the_ranks(hvd, name):
    """The others step alone."""
    part = hvd.add_process_set([0, 2])
    weight = nn.Parameter(torch.full((2,), hvd.rank() + 1.0))
    sgd = torch.optim.SGD([weight], lr=1.0)
    algorithm = hvd.Gossip() if name == "Gossip" else hvd.LocalSGD(every=1)
    if name == "LocalSGD":
        hvd.broadcast_parameters([weight], 0)
    optimizer = hvd.DistributedOptimizer(sgd, algorithm=algorithm, process_set=part)
    before = weight[0].item()
    step(optimizer, weight, gradient=hvd.rank())
    mean = 2.0 if name == "Gossip" else 1.0
    wanted = mean - 1 if part.included() else before - hvd.rank()
    assert weight.tolist() == [wanted] * 2
    hvd.remove_process_set(part)


@pytest.mark.ranks(4)
def test_ranks_with_unlike_data_find_what_fits_all(hvd):
    """Where the matrix alone would lead somewhere else."""
    ridge, steps = Ridge(hvd.size()), 300
    rates = [1 / (3 * ridge.smoothness * (1 + step / 100)) for step in range(steps)]
    weight = nn.Parameter(torch.zeros_like(ridge.best))
    optimizer = wrapped(hvd, weight, topology=lopsided)
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        weight.grad = ridge.gradient(hvd.rank(), weight.detach())
        optimizer.step()
    optimizer.flush()
    assert ridge.excess(weight.detach()) <= 1e-4
    uncorrected, mixing = torch.zeros_like(ridge.targets), matrix_of(lopsided, hvd.size())
    for rate in rates:
        uncorrected -= rate * (ridge.hessians @ uncorrected - ridge.targets)
        uncorrected = torch.tensordot(mixing, uncorrected, 1)
    assert ridge.excess(uncorrected.mean(0)) >= 1e-2


@pytest.mark.any_size
@pytest.mark.ranks(2)
def test_other_weights_are_an_error(hvd):
    weight = nn.Parameter(torch.zeros(2))

    def topology(rank, size, number):
        own = 0.5 / (rank + 1)
        return {(rank + 1) % size: own}, {(rank - 1) % size: own}

    optimizer = wrapped(hvd, weight, topology=topology)
    with pytest.raises(MismatchError, match=r"sends with the weight 0\.\d+, but rank \d is in"):
        step(optimizer, weight)


@pytest.mark.any_size
def test_what_makes_no_sense(hvd):
    weight = nn.Parameter(torch.zeros(2))
    with pytest.raises(UsageError, match="it is one of 'ring', 'exp2'"):
        hvd.Gossip("star")
    sgd = torch.optim.SGD([weight], lr=1.0)
    with pytest.raises(UsageError, match="Gossip averages parameters: no other op"):
        hvd.DistributedOptimizer(sgd, algorithm=hvd.Gossip(), op=hvd.Sum)
    with pytest.raises(UsageError, match="ranks count as the topology says"):
        wrapped(hvd, weight).set_weight(2)
