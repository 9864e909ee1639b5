"""An optimizer with an inner one trains like one process after hora has loaded its state."""

from __future__ import annotations

import copy
from collections import defaultdict

import pytest
import torch
from torch import nn
from torch.optim import SGD, Optimizer
from torch.testing import assert_close

pytestmark = [
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning", "error::hora.errors.DivergenceWarning"),
]


class SharesGroups(Optimizer):
    """Shares the groups and the state with its inner optimizer, and inherits load_state_dict."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.inner = SGD(self.param_groups, lr=0.1, momentum=0.9)
        self.state = self.inner.state

    def step(self):
        self.inner.step()


class SharesAgainAfterLoading(SharesGroups):
    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.inner.param_groups, self.inner.state = self.param_groups, self.state


class RebuildsAfterLoading(SharesGroups):
    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.inner = SGD(self.param_groups, lr=0.1)
        self.inner.state = self.state


class Lookahead(Optimizer):
    """Skips PyTorch's constructor, and still uses PyTorch's state_dict for its slow weights."""

    def __init__(self, parameters):
        self.inner = SGD(parameters, lr=0.1, momentum=0.9)
        self.param_groups, self.defaults = self.inner.param_groups, self.inner.defaults
        self.state = defaultdict(dict)
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["slow"] = parameter.detach().clone()
        # Loading any instance makes PyTorch run these hooks in the step of the class.
        self._optimizer_step_pre_hooks, self._optimizer_step_post_hooks = {}, {}

    @torch.no_grad()
    def step(self):
        self.inner.step()
        for parameter in self.param_groups[0]["params"]:
            parameter.copy_(self.state[parameter]["slow"].lerp_(parameter, 0.5))

    def state_dict(self):
        return {"slow": super().state_dict(), "fast": self.inner.state_dict()}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict["slow"])
        self.inner.load_state_dict(state_dict["fast"])


class LookaheadWithParameterKeys(Lookahead):
    def state_dict(self):
        return {"slow": self.state, "fast": self.inner.state_dict()}

    def load_state_dict(self, state_dict):
        self.state = state_dict["slow"]
        self.inner.load_state_dict(state_dict["fast"])


class LookaheadWithTupleKeys(Lookahead):
    def state_dict(self):
        parameters = enumerate(self.param_groups[0]["params"])
        slow = {(0, index): self.state[parameter] for index, parameter in parameters}
        return {"slow": slow, "fast": self.inner.state_dict()}

    def load_state_dict(self, state_dict):
        parameters = enumerate(self.param_groups[0]["params"])
        self.state = {parameter: state_dict["slow"][0, index] for index, parameter in parameters}
        self.inner.load_state_dict(state_dict["fast"])


KINDS = pytest.mark.parametrize(
    "kind",
    [
        SharesGroups,
        SharesAgainAfterLoading,
        RebuildsAfterLoading,
        Lookahead,
        LookaheadWithParameterKeys,
        LookaheadWithTupleKeys,
    ],
)


def build(kind, seed):
    torch.manual_seed(seed)
    model = nn.Linear(4, 2)
    return model, kind(model.parameters())


def train(model, optimizer, ranks, steps=3):
    """Halves the learning rate after each step, and returns the weights."""
    for step in range(steps):
        model.zero_grad()
        inputs = torch.stack([(torch.arange(4.0) * (1 + rank) + step).sin() for rank in ranks])
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] /= 2
    return copy.deepcopy(model.state_dict())


def by_wrap_optimizer(hvd, model, optimizer):
    return hvd.wrap_optimizer(optimizer, model)


def by_broadcast(hvd, model, optimizer, *, allow_pickle=False):
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    hvd.broadcast_parameters(model, 0)
    hvd.broadcast_optimizer_state(optimizer, 0, allow_pickle=allow_pickle)
    return optimizer


def by_pickled_broadcast(hvd, model, optimizer):
    return by_broadcast(hvd, model, optimizer, allow_pickle=True)


def by_elastic_state(hvd, model, optimizer):
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    hvd.elastic.TorchState(model, optimizer).sync()
    return optimizer


TRANSFERS = pytest.mark.parametrize(
    "distribute", [by_wrap_optimizer, by_broadcast, by_pickled_broadcast, by_elastic_state]
)


@KINDS
@TRANSFERS
def test_inner_optimizer_gets_the_state_and_follows_the_learning_rate(hvd, kind, distribute):
    model, optimizer = build(kind, hvd.rank())
    reference = build(kind, 0)
    train(*reference, [0])
    if hvd.rank() == 0:
        train(model, optimizer, [0])
    groups, (group,) = optimizer.param_groups, optimizer.param_groups
    optimizer = distribute(hvd, model, optimizer)
    assert optimizer.param_groups is groups and groups[0] is group
    assert_close(train(model, optimizer, [hvd.rank()]), train(*reference, range(hvd.size())))
    assert optimizer.state_dict()


@KINDS
def test_restore_keeps_the_inner_optimizer_attached(hvd, kind):
    model, optimizer = build(kind, hvd.rank())
    optimizer = hvd.wrap_optimizer(optimizer, model)
    train(model, optimizer, [hvd.rank()])
    state = hvd.elastic.TorchState(model, optimizer)
    state.commit()
    expected = train(model, optimizer, [hvd.rank()])
    state.restore()
    assert_close(train(model, optimizer, [hvd.rank()]), expected)


@TRANSFERS
def test_groups_that_a_checkpoint_has_detached_on_the_root_are_detached_everywhere(hvd, distribute):
    """In one process too, the inner optimizer then keeps its learning rate."""
    model, optimizer = build(SharesGroups, hvd.rank())
    reference = build(SharesGroups, 0)
    for each in (reference[1], optimizer) if hvd.rank() == 0 else (reference[1],):
        each.load_state_dict(each.state_dict())
    optimizer = distribute(hvd, model, optimizer)
    assert_close(train(model, optimizer, [hvd.rank()]), train(*reference, range(hvd.size())))


def test_loading_removes_the_options_that_the_root_lacks(hvd):
    model, optimizer = build(SharesGroups, 0)
    if hvd.rank() != 0:
        optimizer.param_groups[0]["initial_lr"] = 1.0
    assert "initial_lr" not in hvd.wrap_optimizer(optimizer, model).param_groups[0]
