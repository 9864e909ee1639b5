"""Multi-rank tests of LocalSGD: its schedule, and the parameters after an exchange."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch
from support.operations.rank_values import assert_same_everywhere, same_bits
from torch import nn


def nesterov(parameters):
    return torch.optim.SGD(parameters, lr=0.9, momentum=0.3, nesterov=True)


def wrapped(hvd, weight, lr=1.0, **options):
    sgd = torch.optim.SGD([weight], lr=lr)
    return hvd.DistributedOptimizer(sgd, algorithm=hvd.LocalSGD(**options))


def step(optimizer, weight, gradient):
    optimizer.zero_grad()
    (weight * gradient).sum().backward()
    optimizer.step()


@pytest.mark.depends_on_size
def test_updates_are_averaged(hvd):
    weight = nn.Parameter(torch.zeros(3))
    optimizer = wrapped(hvd, weight, every=2)
    mean = (hvd.size() + 1) / 2
    step(optimizer, weight, hvd.rank() + 1.0)
    assert weight.tolist() == [-hvd.rank() - 1.0] * 3
    step(optimizer, weight, hvd.rank() + 1.0)
    torch.testing.assert_close(weight.detach(), torch.full((3,), -2 * mean))
    step(optimizer, weight, hvd.rank() + 1.0)
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), torch.full((3,), -3 * mean))
    assert_same_everywhere(hvd, weight)


@pytest.mark.depends_on_size
def test_updates_are_weighted_by_their_samples(hvd):
    """Weights add up between exchanges, and a rank with weight 0 does not step."""
    weight = nn.Parameter(torch.zeros(2))
    optimizer = wrapped(hvd, weight, every=2)
    ranks = range(hvd.size())
    for samples in (hvd.rank(), 2):  # rank 0 skips the first step
        optimizer.set_weight(samples)
        step(optimizer, weight, hvd.rank() + 1.0)
    total = sum(rank + 2 for rank in ranks)
    moved = [(rank + 1.0) * (1 if rank == 0 else 2) for rank in ranks]
    expected = -sum((rank + 2) * moved[rank] for rank in ranks) / total
    torch.testing.assert_close(weight.detach(), torch.full((2,), expected))
    optimizer.set_weight(0)
    for _ in range(2):
        step(optimizer, weight, float("nan"))  # no rank has data, so nothing changes
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), torch.full((2,), expected))


def test_steps_during_an_overlapped_exchange_are_kept(hvd):
    weight = nn.Parameter(torch.zeros(2))
    optimizer = wrapped(hvd, weight, every=3, overlap=1)
    local = hvd.rank() + 1.0
    mean = (hvd.size() + 1) / 2
    for _ in range(4):
        step(optimizer, weight, local)
    torch.testing.assert_close(weight.detach(), torch.full((2,), -3 * mean - local))
    optimizer.flush()
    torch.testing.assert_close(weight.detach(), torch.full((2,), -4 * mean))
    assert_same_everywhere(hvd, weight)


@pytest.mark.depends_on_size
@pytest.mark.parametrize(
    "options",
    [{"outer": nesterov}, {"outer": nesterov, "overlap": 2, "fragments": 3}, {"warmup": 5}],
    ids=["diloco", "streaming", "warmup"],
)
@pytest.mark.parametrize("compression", ["none", "bf16", "int8"])
def test_ranks_converge_to_identical_parameters(hvd, options, compression):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 1))
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(model.parameters(), lr=0.05),
        model.named_parameters(),
        hvd.Int8(min_numel=1, inside_hosts=True)
        if compression == "int8"
        else getattr(hvd.Compression, compression),
        algorithm=hvd.LocalSGD(every=4, **options),
    )
    torch.manual_seed(hvd.rank())
    inputs = torch.randn(64, 4)
    targets = inputs[:, :1] - inputs[:, 1:2]
    losses = []
    for _ in range(31):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        losses.append(loss.item())
        optimizer.step()
    optimizer.flush()
    assert losses[-1] < 0.3 * losses[0]
    assert_same_everywhere(hvd, model)


@pytest.mark.depends_on_size
def test_checkpoint_of_one_rank_resumes_all(hvd):
    weight = nn.Parameter(torch.zeros(2))
    optimizer = wrapped(hvd, weight, lr=0.1, every=2, outer=nesterov)
    for _ in range(3):
        step(optimizer, weight, hvd.rank() + 1.0)
    optimizer.flush()
    resumed_weight = nn.Parameter(weight.detach().clone())
    resumed = wrapped(hvd, resumed_weight, lr=0.1, every=2, outer=nesterov)
    if hvd.rank() == 0:
        resumed.load_state_dict(optimizer.state_dict())
    hvd.broadcast_optimizer_state(resumed, root_rank=0)
    for _ in range(3):
        step(optimizer, weight, 1.0)
        step(resumed, resumed_weight, 1.0)
    assert same_bits(weight.detach(), resumed_weight.detach())


# --- The schedule, with the same gradients on every rank ---


@pytest.fixture
def parameters():
    return [torch.nn.Parameter(torch.full((2,), float(value))) for value in (1, 2, 3)]


def loss_of(parameters):
    return sum((parameter.square().sum() for parameter in parameters), torch.zeros(()))


def train(optimizer, parameters, steps=1):
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(parameters).backward()
        optimizer.step()


@pytest.fixture
def wrap_all(hvd, parameters):
    def wrap(**options):
        return hvd.DistributedOptimizer(
            torch.optim.SGD(parameters, lr=0.01), algorithm=hvd.LocalSGD(**options)
        )

    return wrap


@pytest.mark.once
@pytest.mark.parametrize("outer", [None, nesterov, torch.optim.Adam])
@pytest.mark.parametrize("options", [{}, {"overlap": 2}, {"fragments": 2}], ids=str)
def test_outer_step_reduces_the_loss(wrap_all, parameters, outer, options):
    optimizer = wrap_all(every=4, outer=outer, **options)
    before = loss_of(parameters)
    train(optimizer, parameters, 4)
    optimizer.param_groups[0]["lr"] = 0.0  # only the exchange changes the parameters from here on
    train(optimizer, parameters, 2)
    assert loss_of(parameters) < before


def test_fragments_are_sent_at_their_own_steps(engine, wrap_all, parameters):
    optimizer = wrap_all(every=4, fragments=2, warmup=1)
    sent = []
    for _ in range(9):
        train(optimizer, parameters)
        sent.append([int(name[-1]) for name in engine.names])
        engine.calls.clear()
    first, second = [0, 2], [1]
    assert sent == [first + second, second, [], first, [], second, [], first, []]


def test_overlapped_exchange_finishes_during_later_steps(engine, wrap_all, parameters):
    optimizer = wrap_all(every=4, overlap=2)
    train(optimizer, parameters, 5)
    assert (len(engine.calls), engine.waited) == (3, [])
    train(optimizer, parameters)
    assert len(engine.waited) == 3
    reference = [torch.nn.Parameter(torch.full((2,), float(value))) for value in (1, 2, 3)]
    train(
        torch.optim.SGD(reference, lr=0.01), reference, 6
    )  # averaging equal values changes nothing
    torch.testing.assert_close(parameters, reference)


@pytest.mark.once
@pytest.mark.parametrize("copied", [copy.deepcopy, lambda pair: pickle.loads(pickle.dumps(pair))])
def test_copy_continues_identically(wrap_all, parameters, copied):
    optimizer = wrap_all(every=3, outer=nesterov)
    train(optimizer, parameters, 4)
    other, others = copied((optimizer, parameters))
    for _ in range(4):
        train(optimizer, parameters)
        train(other, others)
        assert all(map(torch.equal, parameters, others))


@pytest.mark.once
def test_state_dict_includes_the_outer_optimizer(hvd, wrap_all, parameters):
    optimizer = wrap_all(every=2, outer=nesterov)
    assert "hvd" not in optimizer.state_dict()
    train(optimizer, parameters, 3)
    state, values = copy.deepcopy((optimizer.state_dict(), parameters))
    train(optimizer, parameters, 3)
    expected = [parameter.tolist() for parameter in parameters]
    with torch.no_grad():
        for parameter, value in zip(parameters, values, strict=True):
            parameter.copy_(value)
    resumed = wrap_all(every=2, outer=nesterov)
    resumed.load_state_dict(state)
    train(resumed, parameters, 3)
    assert [parameter.tolist() for parameter in parameters] == expected


@pytest.mark.once
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"every": 0}, r"LocalSGD\(every=0\): expected an integer >= 1"),
        ({"every": 4, "overlap": -1}, r"overlap=-1\): expected an integer >= 0"),
        ({"every": 4, "overlap": 4}, "overlap < every"),
        ({"every": 4, "fragments": 5}, "fragments <= every"),
    ],
)
def test_invalid_arguments_are_rejected(hvd, options, message):
    with pytest.raises(hvd.UsageError, match=message):
        hvd.LocalSGD(**options)


@pytest.mark.once
def test_gradient_options_are_rejected(hvd, parameters):
    sgd = torch.optim.SGD(parameters, lr=0.01)
    with pytest.raises(hvd.UsageError, match="exchanges parameters; groups"):
        hvd.DistributedOptimizer(sgd, groups=1, algorithm=hvd.LocalSGD(every=2))
