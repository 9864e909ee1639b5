"""Tests of gossip: the effect of one round, and convergence to the mean."""

from __future__ import annotations

import gc

import pytest
import torch
from hora.errors import MismatchError, UsageError
from support.operations.rank_values import same_bits
from support.training.ridge import Ridge
from torch import nn

TOPOLOGIES = "ring", "exp2", "one-peer exp2", "full"


def wrapped(hvd, weight, lr=0.0, **options):
    sgd = torch.optim.SGD([weight], lr=lr)
    return hvd.DistributedOptimizer(sgd, algorithm=hvd.Gossip(**options))


def step(optimizer, weight, gradient=1.0):
    weight.grad = torch.full_like(weight, gradient)
    optimizer.step()


def unbalanced(rank, size, round_index):
    """An unbalanced topology: rank 0 sends to all ranks, and each other rank to the next."""
    targets = [set(range(1, size))] + [{(other + 1) % size} for other in range(1, size)]
    weights = [1 / (1 + len(others)) for others in targets]
    receive = {other: weights[other] for other in range(size) if rank in targets[other]}
    return dict.fromkeys(targets[rank], weights[rank]), receive


def matrix_of(topology, size, round_index=0):
    """Returns the mixing matrix: entry (i, j) is the weight of rank j's parameters at rank i."""
    mixing = torch.zeros(size, size, dtype=torch.float64)
    for rank in range(size):
        send, _ = topology(rank, size, round_index)
        mixing[rank, rank] = 1 - sum(send.values())
        for other, weight in send.items():
            mixing[other, rank] = weight
    return mixing


def initial_values(hvd):
    return torch.arange(1.0, hvd.size() + 1, dtype=torch.float64)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_round_applies_the_mixing_matrix(hvd, name):
    from hora.torch.algorithms.topologies import resolve_topology

    weight = nn.Parameter(torch.full((2, 3), hvd.rank() + 1.0))
    optimizer = wrapped(hvd, weight, topology=name, every=2)
    expected = initial_values(hvd)
    for round_index in range(3):
        step(optimizer, weight)
        assert weight[0, 0].item() == pytest.approx(expected[hvd.rank()].item())
        step(optimizer, weight)
        mixing = matrix_of(resolve_topology(name), hvd.size(), round_index)
        torch.testing.assert_close(mixing.sum(1), torch.ones(hvd.size(), dtype=torch.float64))
        expected = mixing @ expected
        torch.testing.assert_close(
            weight.detach().double(), torch.full((2, 3), expected[hvd.rank()].item()).double()
        )
    optimizer.flush()
    torch.testing.assert_close(
        weight.detach(), torch.full((2, 3), initial_values(hvd).mean().item())
    )
    assert same_bits(hvd.broadcast(weight.detach(), 0), weight.detach())


@pytest.mark.ranks(3)
def test_push_sum_corrects_an_unbalanced_topology(hvd):
    """All ranks reach the mean in 60 rounds, which plain mixing does not."""
    weight = nn.Parameter(torch.full((2,), hvd.rank() + 1.0))
    optimizer = wrapped(hvd, weight, topology=unbalanced)
    for _ in range(60):
        step(optimizer, weight)
    mean = initial_values(hvd).mean()
    assert abs(weight[0].item() - mean) <= 1e-6 * mean
    uncorrected = torch.linalg.matrix_power(matrix_of(unbalanced, hvd.size()), 60) @ initial_values(
        hvd
    )
    assert (uncorrected - mean).abs().max() > 0.1 * mean


def test_steps_during_an_overlapped_round_are_kept(hvd):
    """The sum over the ranks includes all steps, whatever is in flight."""
    weight = nn.Parameter(torch.zeros(2))
    optimizer = wrapped(hvd, weight, lr=1.0, overlap=True)
    for _ in range(4):
        step(optimizer, weight, hvd.rank() + 1.0)
    optimizer.flush()
    torch.testing.assert_close(
        weight.detach(), torch.full((2,), -4 * initial_values(hvd).mean().item())
    )


@pytest.mark.depends_on_size
@pytest.mark.parametrize("topology", ["exp2", "one-peer exp2"])
@pytest.mark.parametrize("codec", ["BF16", "FP16", "Int8", "Int4"])
def test_delta_compression_converges_to_the_exact_mean(hvd, codec, topology):
    """Quantizing the parameters themselves would miss the mean by 1/15 to 1/500."""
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


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_replacing_a_parameter_preserves_the_mean_of_the_others(hvd):
    """The push-sum weights differ between the ranks at the time of the replacement."""

    def topology(rank, size, round_index):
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
    torch.testing.assert_close(kept.detach(), torch.full((2,), initial_values(hvd).mean().item()))


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["Gossip", "LocalSGD"])
def test_ranks_outside_the_process_set_step_locally(hvd, name):
    process_set = hvd.add_process_set([0, 2])
    weight = nn.Parameter(torch.full((2,), hvd.rank() + 1.0))
    sgd = torch.optim.SGD([weight], lr=1.0)
    algorithm = hvd.Gossip() if name == "Gossip" else hvd.LocalSGD(every=1)
    if name == "LocalSGD":
        hvd.broadcast_parameters([weight], 0)
    optimizer = hvd.DistributedOptimizer(sgd, algorithm=algorithm, process_set=process_set)
    before = weight[0].item()
    step(optimizer, weight, gradient=hvd.rank())
    mean = 2.0 if name == "Gossip" else 1.0
    expected = mean - 1 if process_set.included() else before - hvd.rank()
    assert weight.tolist() == [expected] * 2
    hvd.remove_process_set(process_set)


@pytest.mark.ranks(4)
def test_heterogeneous_data_converges_to_the_global_optimum(hvd):
    """Plain mixing without push-sum converges to another point."""
    ridge = Ridge(hvd.size())
    steps = 300
    rates = [1 / (3 * ridge.smoothness * (1 + step / 100)) for step in range(steps)]
    weight = nn.Parameter(torch.zeros_like(ridge.best))
    optimizer = wrapped(hvd, weight, topology=unbalanced)
    for rate in rates:
        optimizer.param_groups[0]["lr"] = rate
        weight.grad = ridge.gradient(hvd.rank(), weight.detach())
        optimizer.step()
    optimizer.flush()
    assert ridge.excess(weight.detach()) <= 1e-4
    uncorrected = torch.zeros_like(ridge.targets)
    mixing = matrix_of(unbalanced, hvd.size())
    for rate in rates:
        uncorrected -= rate * (ridge.hessians @ uncorrected - ridge.targets)
        uncorrected = torch.tensordot(mixing, uncorrected, 1)
    assert ridge.excess(uncorrected.mean(0)) >= 1e-2


@pytest.mark.ranks(2)
def test_inconsistent_topology_weights_raise(hvd):
    weight = nn.Parameter(torch.zeros(2))

    def topology(rank, size, round_index):
        own = 0.5 / (rank + 1)
        return {(rank + 1) % size: own}, {(rank - 1) % size: own}

    optimizer = wrapped(hvd, weight, topology=topology)
    with pytest.raises(MismatchError, match=r"sends with the weight 0\.\d+, but rank \d is in"):
        step(optimizer, weight)


def test_invalid_arguments_are_rejected(hvd):
    weight = nn.Parameter(torch.zeros(2))
    with pytest.raises(UsageError, match="expected one of 'ring', 'exp2'"):
        hvd.Gossip("star")
    sgd = torch.optim.SGD([weight], lr=1.0)
    with pytest.raises(UsageError, match="Gossip averages parameters and requires op=Average"):
        hvd.DistributedOptimizer(sgd, algorithm=hvd.Gossip(), op=hvd.Sum)
    with pytest.raises(UsageError, match="the topology sets the weights"):
        wrapped(hvd, weight).set_weight(2)


@pytest.mark.once
def test_join_ignores_a_round_of_an_earlier_group(hvd):
    weight = nn.Parameter(torch.zeros(4))
    optimizer = wrapped(hvd, weight)
    step(optimizer, weight)
    if hvd.rank() == 0:
        del optimizer
    gc.collect()
    for _ in range(2):
        if hvd.rank() == 0:  # an average over rank 0 alone shows that rank 1 has joined
            hvd.allreduce(torch.zeros(1))
        hvd.join()  # rank 1 starts a round in which rank 0 does not take part
        hvd.shutdown()
        hvd.init()


@pytest.mark.once
def test_join_ignores_a_dropped_optimizer_in_a_reference_cycle(hvd):
    weight = nn.Parameter(torch.full((4,), float(hvd.rank())))
    cycle = [wrapped(hvd, weight, every=2)]
    cycle.append(cycle)
    step(cycle[0], weight)
    gc.collect()  # moves the cycle to the oldest generation, which is rarely collected
    del cycle
    hvd.join()
    assert weight.tolist() == [hvd.rank()] * 4
