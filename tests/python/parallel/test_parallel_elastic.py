"""What ranks of an elastic job go on with when they have formed another group.

Nobody is killed here: the ranks leave their group, and some of them forget what they had.
"""

from __future__ import annotations

import pytest
import torch
from hora.errors import DivergenceWarning
from rank_values import same_bits
from torch import nn

pytestmark = [pytest.mark.any_backend, pytest.mark.any_size, pytest.mark.ranks(2)]

OPTIONS = {
    "all gradients": lambda hvd: {},
    "TopK": lambda hvd: {"compression": largest(hvd)},
    "TopK, warmup=8": lambda hvd: {"compression": largest(hvd, warmup=8)},
    "Adasum": lambda hvd: {"op": hvd.Adasum},
    "PowerSGD": lambda hvd: {"algorithm": hvd.PowerSGD(rank=1, min_rate=1)},
    "LocalSGD": lambda hvd: {"algorithm": hvd.LocalSGD(every=4, outer=nesterov, fragments=2)},
    "Gossip": lambda hvd: {"algorithm": hvd.Gossip("exp2")},
    "Gossip, every=3": lambda hvd: {"algorithm": hvd.Gossip("ring", every=3)},
    "ParameterServer": lambda hvd: {"algorithm": hvd.ParameterServer()},
}


def largest(hvd, **options):
    """Of one parameter: several may travel together or not, and then lose other things."""
    return {"^0.weight": hvd.TopK(share=0.1, inside_hosts=True, min_numel=1, **options), "": None}


def nesterov(parameters):
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


@pytest.fixture(params=OPTIONS)
def start(hvd, servers, request):
    """Makes a training with an algorithm."""
    options = OPTIONS[request.param](hvd)
    regroup(hvd)  # optimizers are numbered anew
    return lambda: Training(hvd, options)


def regroup(hvd):
    hvd.shutdown()
    hvd.init()


class Training:
    """Each rank has data of its own in each step."""

    def __init__(self, hvd, options):
        torch.manual_seed(0)
        self.hvd = hvd
        self.model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
        sgd = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        names = self.model.named_parameters()
        self.optimizer = hvd.DistributedOptimizer(sgd, names, **options)
        self.state = hvd.elastic.TorchState(self.model, self.optimizer, step=0)

    def run(self, steps):
        """As many steps as are missing."""
        while self.state.step < steps:
            data = torch.Generator().manual_seed(100 * self.state.step + self.hvd.rank())
            self.optimizer.zero_grad()
            self.model(torch.randn(4, 8, generator=data)).square().mean().backward()
            self.optimizer.step()
            self.state.step += 1
            self.state.commit()
        return self

    def fail(self):
        """Rank 0 has just committed a step; for the others, the failure came before that."""
        if self.hvd.rank() != 0:
            self.state._snapshot.undo()
        self.state.restore()

    def values(self):
        return torch.cat([each.detach().flatten() for each in self.model.parameters()])


def test_ranks_learn_as_if_none_had_been_replaced(hvd, start, request):
    expected = start()
    expected.state.sync()
    expected.run(11)
    regroup(hvd)
    training = start()
    training.state.sync()
    training.run(6).fail()
    memory = training.state._snapshot
    regroup(hvd)
    if hvd.rank() == 1:
        training = start()
        training.state._snapshot = memory
    else:
        training.state.on_reset()
    training.state.sync()
    training.run(11)
    if "ParameterServer" in request.node.name:  # which adds up what comes in any order
        torch.testing.assert_close(training.values(), expected.values())
    else:
        assert same_bits(training.values(), expected.values())


@pytest.mark.parametrize("start", ["TopK", "PowerSGD", "LocalSGD", "Gossip"], indirect=True)
@pytest.mark.parametrize("lost", [0, 1])
def test_what_a_lost_host_knew_comes_back_from_another(hvd, start, lost, monkeypatch):
    monkeypatch.setattr("hora.runtime.local_rank", lambda: 0)  # each rank is a host

    def begin():
        training = start()
        training.state.keep_on_another_host()
        training.state.sync()
        return training

    expected = begin().run(11)
    regroup(hvd)
    training = begin().run(6)
    training.fail()
    regroup(hvd)
    if hvd.rank() == lost:
        training = begin()
    else:
        training.state.on_reset()
        training.state.sync()
    assert same_bits(training.run(11).values(), expected.values())


@pytest.mark.filterwarnings("error::hora.errors.DivergenceWarning")
def test_a_commit_names_the_rank_whose_parameters_differ_by_a_bit(hvd, monkeypatch):
    regroup(hvd)
    monkeypatch.setattr("hora.membership.detect.is_elastic", lambda: True)
    training = Training(hvd, {}).run(3)
    if hvd.rank() == 1:
        training.model[2].bias.data.view(torch.int32)[3] ^= 1
    with pytest.warns(DivergenceWarning, match="commit 4, the parameters of rank 1 differ") as said:
        training.state.commit()
    assert said[0].filename == __file__
    training.run(5)  # once is enough


def test_a_rank_without_a_past_joins(hvd, start):
    training = start()
    training.state.sync()
    training.run(6).fail()
    regroup(hvd)
    if hvd.rank() == 0:
        training = start()
    else:
        training.state.on_reset()
    training.state.sync()
    assert training.state.step == 5
    training.run(11)
    training.optimizer.flush()
    assert same_bits(hvd.broadcast(training.values(), 0), training.values())


def test_a_failure_in_the_first_step_leaves_nothing_under_way(hvd, monkeypatch):
    """Else the next look at the optimizer, to restore it, would fail as well."""

    def fail(*_):
        raise hvd.PeerFailedError("gone")

    regroup(hvd)  # optimizers are numbered anew
    monkeypatch.setattr("hora.torch.optimizer.distributed_optimizer.verify_same_parameters", fail)
    training = Training(hvd, {})
    with pytest.raises(hvd.PeerFailedError):
        training.run(1)
    assert not training.optimizer._reducer.pending


def test_states_have_the_same_content(hvd):
    state = hvd.elastic.TorchState(step=0, **({"extra": 1} if hvd.rank() == 1 else {}))
    with pytest.raises(hvd.UsageError, match="rank 1 differ: only one of them has extra"):
        state.sync()


def test_steps_before_the_first_commit_are_forgotten(hvd, start):
    expected = start()
    expected.state.sync()
    expected.run(4)
    regroup(hvd)
    training = start()
    training.state.sync()
    training.state.commit = lambda: None
    training.run(3)
    training.state.restore()
    regroup(hvd)
    training.state.on_reset()
    training.state.sync()
    assert training.state.step == 0
    torch.testing.assert_close(training.run(4).values(), expected.values())
