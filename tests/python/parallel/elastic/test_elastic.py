"""Tests of the state with which ranks resume after forming a new group.

No process is killed: the ranks leave their group, and some of them discard their state.
"""

from __future__ import annotations

import re
import warnings

import pytest
import torch
from hora.errors import DivergenceWarning
from support.operations.rank_values import device_type, same_bits, seeded
from torch import nn

pytestmark = pytest.mark.ranks(2)

OPTIONS = {
    "all gradients": lambda hvd: {},
    "TopK": lambda hvd: {"compression": top_k(hvd)},
    "TopK, warmup=8": lambda hvd: {"compression": top_k(hvd, warmup=8)},
    "Adasum": lambda hvd: {"op": hvd.Adasum},
    "PowerSGD": lambda hvd: {"algorithm": hvd.PowerSGD(rank=1, min_rate=1)},
    "LocalSGD": lambda hvd: {"algorithm": hvd.LocalSGD(every=4, outer=nesterov, fragments=2)},
    "Gossip": lambda hvd: {"algorithm": hvd.Gossip("exp2")},
    "Gossip, every=3": lambda hvd: {"algorithm": hvd.Gossip("ring", every=3)},
    "ShardedUpdate": lambda hvd: {"algorithm": hvd.ShardedUpdate()},
    "ParameterServer": lambda hvd: {"algorithm": hvd.ParameterServer()},
}


def top_k(hvd, **options):
    """Returns TopK for one parameter only: with several, the result would depend on fusion."""
    return {"^0.weight": hvd.TopK(share=0.1, inside_hosts=True, min_numel=1, **options), "": None}


def nesterov(parameters):
    return torch.optim.SGD(parameters, lr=0.7, momentum=0.9, nesterov=True)


@pytest.fixture(params=OPTIONS)
def start(hvd, servers, request):
    """Returns a function that builds a Training with the parametrized algorithm."""
    if request.param == "ShardedUpdate" and device_type() != "cpu":
        pytest.skip("on the CPU only: ShardedUpdate needs CPU memory")
    options = OPTIONS[request.param](hvd)
    reinit(hvd)  # resets the optimizers' sequence numbers
    return lambda: Training(hvd, options)


def reinit(hvd):
    hvd.shutdown()
    hvd.init()


class Training:
    """A model, an optimizer and their state. Each rank has its own data in each step."""

    def __init__(self, hvd, options):
        torch.manual_seed(0)
        self.hvd = hvd
        self.model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
        sgd = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        names = self.model.named_parameters()
        self.optimizer = hvd.DistributedOptimizer(sgd, names, **options)
        self.state = hvd.elastic.TorchState(self.model, self.optimizer, step=0)

    def run(self, steps):
        """Trains until ``state.step`` reaches ``steps``."""
        while self.state.step < steps:
            data = seeded(100 * self.state.step + self.hvd.rank())
            self.optimizer.zero_grad()
            self.model(torch.randn(4, 8, generator=data)).square().mean().backward()
            self.optimizer.step()
            self.state.step += 1
            self.state.commit()
        return self

    def fail(self):
        """Simulates a failure after rank 0 committed the last step but before the others did."""
        if self.hvd.rank() != 0:
            self.state._snapshot.undo()
        self.state.restore()

    def values(self):
        return torch.cat([each.detach().flatten() for each in self.model.parameters()])


def test_replacing_a_rank_does_not_change_the_result(hvd, start, request):
    expected = start()
    expected.state.sync()
    expected.run(11)
    reinit(hvd)
    training = start()
    training.state.sync()
    training.run(6).fail()
    memory = training.state._snapshot
    reinit(hvd)
    if hvd.rank() == 1:
        training = start()
        training.state._snapshot = memory
    else:
        training.state.on_reset()
    training.state.sync()
    training.run(11)
    if "ParameterServer" in request.node.name:  # servers sum pushes in arrival order
        torch.testing.assert_close(training.values(), expected.values())
    else:
        assert same_bits(training.values(), expected.values())


@pytest.mark.parametrize("start", ["TopK", "PowerSGD", "LocalSGD", "Gossip"], indirect=True)
@pytest.mark.parametrize("lost", [0, 1])
def test_state_of_a_lost_host_is_restored_from_its_replica(hvd, start, lost, monkeypatch):
    monkeypatch.setattr("hora.runtime.local_rank", lambda: 0)  # each rank is a host
    monkeypatch.setattr("hora.torch.elastic.storage.replication.replica_rank", lambda r, _: 1 - r)

    def begin():
        training = start()
        training.state.keep_on_another_host()
        training.state.sync()
        return training

    expected = begin().run(11)
    reinit(hvd)
    training = begin().run(6)
    training.fail()
    reinit(hvd)
    if hvd.rank() == lost:
        training = begin()
    else:
        training.state.on_reset()
        training.state.sync()
    assert same_bits(training.run(11).values(), expected.values())


@pytest.mark.filterwarnings("error::hora.errors.DivergenceWarning")
@pytest.mark.cpu_only("a commit compares only CPU parameters")
def test_commit_warns_about_a_rank_that_differs_by_one_bit(hvd, monkeypatch):
    reinit(hvd)
    monkeypatch.setattr("hora.membership.detect.is_elastic", lambda: True)
    training = Training(hvd, {}).run(3)
    if hvd.rank() == 1:
        training.model[2].bias.data.view(torch.int32)[3] ^= 1
    with pytest.warns(
        DivergenceWarning, match="commit 4, the parameters of rank 1 differ"
    ) as caught:
        training.state.commit()
    assert caught[0].filename == __file__
    training.run(5)  # does not warn again


@pytest.mark.ranks(2)
@pytest.mark.cpu_only("a commit compares only CPU parameters")
def test_commit_names_a_learning_rate_that_differs(hvd, monkeypatch):
    reinit(hvd)
    monkeypatch.setattr("hora.membership.detect.is_elastic", lambda: True)
    training = Training(hvd, {}).run(4)
    training.optimizer.param_groups[0]["lr"] = [0.1, 0.5][hvd.rank()]
    message = "commit 5.*'lr' in parameter group 0 of 'optimizer' is 0.5 on rank 1 and 0.1 on"
    with pytest.warns(DivergenceWarning, match=message):
        training.run(5)


def test_new_rank_joins_without_a_state(hvd, start):
    training = start()
    training.state.sync()
    training.run(6).fail()
    reinit(hvd)
    if hvd.rank() == 0:
        training = start()
    else:
        training.state.on_reset()
    training.state.sync()
    assert training.state.step == 5
    training.run(11)
    training.optimizer.flush()
    assert same_bits(hvd.broadcast(training.values(), 0), training.values())


def test_failure_in_the_first_step_leaves_nothing_pending(hvd, monkeypatch):
    """Otherwise restoring the optimizer would wait for the gradients and fail too."""

    def fail(*_, **__):
        raise hvd.PeerFailedError("gone")

    reinit(hvd)  # resets the optimizers' sequence numbers
    monkeypatch.setattr("hora.torch.optimizer.synchronizer.verify_same_parameters", fail)
    training = Training(hvd, {})
    with pytest.raises(hvd.PeerFailedError):
        training.run(1)
    assert not training.optimizer._reducer.pending


def test_states_with_different_attributes_are_rejected(hvd):
    state = hvd.elastic.TorchState(step=0, **({"extra": 1} if hvd.rank() == 1 else {}))
    with pytest.raises(hvd.UsageError, match="rank 1 differ: only one of them has extra"):
        state.sync()


def test_steps_before_the_first_commit_are_rolled_back(hvd, start):
    expected = start()
    expected.state.sync()
    expected.run(4)
    reinit(hvd)
    training = start()
    training.state.sync()
    training.state.commit = lambda: None
    training.run(3)
    training.state.restore()
    reinit(hvd)
    training.state.on_reset()
    training.state.sync()
    assert training.state.step == 0
    torch.testing.assert_close(training.run(4).values(), expected.values())


class Stream:
    """An iterable whose state is its position."""

    def __init__(self, position):
        self.position = position

    def __iter__(self):
        return iter([self.position])

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def test_each_rank_keeps_the_loaders_inside_a_container(hvd):
    rank = hvd.rank()
    loaders = {"train": [torch.utils.data.DataLoader([rank])], "epoch": rank}
    state = hvd.elastic.TorchState(loaders=loaders)
    for _ in range(2):
        state.sync()
        assert (state.loaders["train"][0].dataset, state.loaders["epoch"]) == ([rank], 0)
        state.restore()


@pytest.mark.ranks(2)
def test_containers_with_other_loaders_on_each_rank_must_be_marked(hvd):
    loaders = [torch.utils.data.DataLoader([0]) for _ in range(hvd.rank() + 1)]
    state = hvd.elastic.TorchState(loaders=loaders)
    with pytest.raises(hvd.UsageError, match=r"only one of them has loaders\[1\]"):
        state.sync()
    state.keep_per_rank("loaders")
    state.sync()
    assert len(state.loaders) == hvd.rank() + 1


def test_sync_copies_only_the_attributes_that_are_not_per_rank(hvd):
    rank = hvd.rank()
    own = nn.Linear(1, 1)
    nn.init.constant_(own.weight, rank)
    state = hvd.elastic.TorchState(
        stream=Stream(rank),
        generators=[seeded(rank)],
        sampler=torch.utils.data.DistributedSampler(range(8), hvd.size(), rank),
        modules={"own": own},
        marked=rank,
        shared=rank,
    )
    state.keep_per_rank("modules", "marked")
    for _ in range(2):
        state.sync()
        found = [state.stream.position, state.generators[0].initial_seed(), state.sampler.rank]
        assert [*found, own.weight.item(), state.marked, state.shared] == [rank] * 5 + [0]


@pytest.mark.filterwarnings("ignore:'set_vital'")
def test_new_rank_copies_only_positions_that_do_not_identify_a_shard(hvd):
    loaders = pytest.importorskip("torchdata.stateful_dataloader")

    def start():
        rank = hvd.rank()
        sampler = loaders.sampler.StatefulDistributedSampler(range(99), hvd.size(), rank, False)
        state = hvd.elastic.TorchState(
            loader=loaders.StatefulDataLoader(range(99), sampler=sampler),
            own=Stream(rank),
            equal=Stream(0),
            own_generator=seeded(rank),
            equal_generator=seeded(0),
            marked=0,
        )
        state.keep_per_rank("marked")
        return state

    reinit(hvd)
    state = start()
    state.sync()
    batches = iter(state.loader)  # the pass is unfinished while this variable exists
    next(batches)
    state.own.position += 100
    state.equal.position = state.marked = 100
    state.equal_generator.manual_seed(100)
    state.commit()
    reinit(hvd)
    is_new = hvd.rank() == 1
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        state = start() if is_new else state
        if not is_new:
            state.on_reset()
        state.sync()
    assert next(iter(state.loader)).item() == hvd.size() + hvd.rank()
    assert (state.equal.position, state.equal_generator.initial_seed()) == (100, 100)
    assert state.own_generator.initial_seed() == hvd.rank()
    assert (state.own.position, state.marked) == ((1, 0) if is_new else (100 + hvd.rank(), 100))
    pattern = r"cannot redistribute the data of '(\w+)'.* ranks \[1\] start from (.*?)\. Samples"
    found = dict(re.findall(pattern, "\n".join(str(item.message) for item in caught)))
    copied = "the position of rank 0"
    expected = {"equal": copied, "loader": copied, "own": "their initial position"}
    assert found == (expected if hvd.rank() == 0 else {})
