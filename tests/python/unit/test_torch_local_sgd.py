"""Tests of LocalSGD's schedule on a fake engine whose other rank is identical."""

from __future__ import annotations

import copy
import pickle

import pytest
import torch


@pytest.fixture
def core():
    from fake_core import FakeCore

    return FakeCore(size=2)


@pytest.fixture
def parameters():
    return [torch.nn.Parameter(torch.full((2,), float(value))) for value in (1, 2, 3)]


def nesterov(parameters):
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


def loss_of(parameters):
    return sum((parameter.square().sum() for parameter in parameters), torch.zeros(()))


def train(optimizer, parameters, steps=1):
    for _ in range(steps):
        optimizer.zero_grad()
        loss_of(parameters).backward()
        optimizer.step()


@pytest.fixture
def wrapped(hvd, parameters):
    def wrap(**options):
        return hvd.DistributedOptimizer(
            torch.optim.SGD(parameters, lr=0.01), algorithm=hvd.LocalSGD(**options)
        )

    return wrap


@pytest.mark.parametrize("outer", [None, nesterov, torch.optim.Adam])
@pytest.mark.parametrize("options", [{}, {"overlap": 2}, {"fragments": 2}], ids=str)
def test_outer_step_reduces_the_loss(wrapped, parameters, outer, options):
    optimizer = wrapped(every=4, outer=outer, **options)
    before = loss_of(parameters)
    train(optimizer, parameters, 4)
    optimizer.param_groups[0]["lr"] = 0.0  # only the exchange changes the parameters from here on
    train(optimizer, parameters, 2)
    assert loss_of(parameters) < before


def test_fragments_are_sent_at_their_own_steps(core, wrapped, parameters):
    optimizer = wrapped(every=4, fragments=2, warmup=1)
    sent = []
    for _ in range(9):
        train(optimizer, parameters)
        sent.append([int(name[-1]) for name in core.names])
        core.calls.clear()
    first, second = [0, 2], [1]
    assert sent == [first + second, second, [], first, [], second, [], first, []]


def test_overlapped_exchange_finishes_during_later_steps(core, wrapped, parameters):
    optimizer = wrapped(every=4, overlap=2)
    core.hold()
    train(optimizer, parameters, 5)
    assert (len(core.calls), core.waited) == (3, [])
    train(optimizer, parameters)
    assert len(core.waited) == 3
    reference = [torch.nn.Parameter(torch.full((2,), float(value))) for value in (1, 2, 3)]
    train(
        torch.optim.SGD(reference, lr=0.01), reference, 6
    )  # averaging equal values changes nothing
    torch.testing.assert_close(parameters, reference)


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda pair: pickle.loads(pickle.dumps(pair))])
def test_copy_continues_identically(wrapped, parameters, copied):
    optimizer = wrapped(every=3, outer=nesterov)
    train(optimizer, parameters, 4)
    other, others = copied((optimizer, parameters))
    for _ in range(4):
        train(optimizer, parameters)
        train(other, others)
        assert all(map(torch.equal, parameters, others))


def test_state_dict_includes_the_outer_optimizer(hvd, wrapped, parameters):
    optimizer = wrapped(every=2, outer=nesterov)
    assert "hvd" not in optimizer.state_dict()
    train(optimizer, parameters, 3)
    state, values = copy.deepcopy((optimizer.state_dict(), parameters))
    train(optimizer, parameters, 3)
    expected = [parameter.tolist() for parameter in parameters]
    with torch.no_grad():
        for parameter, value in zip(parameters, values, strict=True):
            parameter.copy_(value)
    resumed = wrapped(every=2, outer=nesterov)
    resumed.load_state_dict(state)
    train(resumed, parameters, 3)
    assert [parameter.tolist() for parameter in parameters] == expected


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


def test_gradient_options_are_rejected(hvd, parameters):
    sgd = torch.optim.SGD(parameters, lr=0.01)
    with pytest.raises(hvd.UsageError, match="exchanges parameters; groups"):
        hvd.DistributedOptimizer(sgd, groups=1, algorithm=hvd.LocalSGD(every=2))
