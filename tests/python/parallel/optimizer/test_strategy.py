"""Tests of the Strategy interface: which hooks the optimizer calls, and when."""

from __future__ import annotations

import copy
import importlib
import pickle

import pytest
import torch

pytestmark = pytest.mark.once


@pytest.fixture
def parameters():
    return [torch.nn.Parameter(torch.ones(2)) for _ in range(3)]


@pytest.fixture
def wrapped(hvd, parameters):
    """Returns a function that builds an optimizer with a given strategy."""

    def wrap(strategy, **options):
        sgd = torch.optim.SGD(parameters, lr=0.5)
        return hvd.DistributedOptimizer(sgd, algorithm=strategy, **options)

    return wrap


@pytest.fixture
def local_sgd(hvd):
    """The example from the documentation of Strategy."""

    class LocalSGD(hvd.Strategy):
        def __init__(self, every):
            self.every = every
            self.steps = 0

        def after_step(self):
            self.steps += 1
            if self.steps % self.every == 0:
                self.flush()

        def flush(self):
            self.reducer.combine(self.reducer.named_parameters())

        def state_dict(self):
            return {"steps": self.steps}

        def load_state_dict(self, state):
            self.steps = state["steps"]

    return LocalSGD


def backward(parameters):
    sum((parameter.sum() for parameter in parameters), torch.zeros(())).backward()


def test_documented_local_sgd_combines_every_second_step(
    engine, hvd, wrapped, local_sgd, parameters
):
    optimizer = wrapped(local_sgd(2), op=hvd.Sum)
    for step in range(4):
        backward(parameters)
        assert not engine.calls
        optimizer.step()
        optimizer.zero_grad()
        names = ["group0.param0", "group0.param1", "group0.param2"] if step % 2 else []
        assert [name.split(".", 2)[2] for name in engine.names] == names
        engine.calls.clear()
    for parameter in parameters:  # two steps of 0.5, twice the sum of all ranks
        assert parameter.tolist() == [-hvd.size()] * 2
    optimizer.flush()
    assert len(engine.calls) == 3


def test_strategy_state_is_saved_with_the_optimizer(wrapped, local_sgd, parameters):
    strategy = local_sgd(3)
    optimizer = wrapped(strategy)
    optimizer.step()
    assert strategy.steps == 0  # the optimizer works on a copy
    state = optimizer.state_dict()
    assert state["hvd"] == {"steps": 1}
    torch.optim.SGD(parameters).load_state_dict(state)
    other = wrapped(strategy)
    other.load_state_dict(state)
    assert other.state_dict() == state
    assert copy.deepcopy(other).state_dict()["hvd"] == {"steps": 1}


def test_grad_ready_is_called_in_the_last_backward_pass(engine, hvd, wrapped, parameters):
    events = []

    class Listening(hvd.Strategy):
        def grad_ready(self, name, parameter):
            events.append((name, parameter.grad.tolist()))

        def before_step(self):
            events.append("step")
            return False

    optimizer = wrapped(Listening(), backward_passes_per_step=2)
    for _ in range(2):
        backward(parameters)
        assert events == []
        backward(parameters[1:])
        assert sorted(events) == [("group0.param1", [2.0, 2.0]), ("group0.param2", [2.0, 2.0])]
        optimizer.step()
        assert events.pop() == "step"
        assert parameters[1].tolist() == [1.0, 1.0]  # before_step skipped the wrapped step
        optimizer.zero_grad()
        events.clear()
    assert not engine.calls


@pytest.mark.parametrize("at", ["the step", "after_step"])
def test_undo_step_is_called_after_a_failure(hvd, wrapped, at):
    calls = []

    class FailingStrategy(hvd.Strategy):
        def after_step(self):
            calls.append("after_step")
            raise ZeroDivisionError

        def undo_step(self):
            calls.append("undo_step")

    def closure():
        if at == "the step":
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        wrapped(FailingStrategy()).step(closure)
    assert calls == (["undo_step"] if at == "the step" else ["after_step", "undo_step"])


def test_release_0_1_classes_match_by_strategy(hvd, parameters):
    adasum = importlib.import_module("hora.torch.adasum_optimizer").AdasumOptimizer
    in_backward = importlib.import_module("hora.torch.in_backward_optimizer").InBackwardOptimizer

    def kinds(**options):
        made = hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.5), **options)
        copied = pickle.loads(pickle.dumps(made))
        assert type(made) is type(copied) is hvd.DistributedOptimizer
        found = [isinstance(one, kind) for one in (made, copied) for kind in (adasum, in_backward)]
        assert found[:2] == found[2:]
        return found[:2]

    assert kinds() == [False, False]
    assert kinds(op=hvd.Adasum) == [True, False]
    assert kinds(step_in_backward=True) == [False, True]
    assert not isinstance(torch.optim.SGD(parameters), adasum)
    direct = in_backward(torch.optim.SGD(parameters, lr=0.5))
    assert isinstance(pickle.loads(pickle.dumps(direct)), in_backward)


@pytest.mark.parametrize("option", [{"op": 2}, {"step_in_backward": True}])
def test_conflicting_algorithms_are_rejected(hvd, wrapped, option):
    with pytest.raises(hvd.UsageError, match=r"each select an algorithm\. .* algorithm=AllReduce"):
        wrapped(hvd.AllReduce(), **option)


def test_algorithm_must_be_an_instance(hvd, wrapped):
    with pytest.raises(hvd.UsageError, match=r"AllReduce.* is not a Strategy instance"):
        wrapped(hvd.AllReduce)


@pytest.mark.parametrize("name", ["has_local_state", "trains_apart"])
def test_local_state_can_be_declared_under_either_name(hvd, name):
    subclass = type("Local", (hvd.AllReduce,), {name: True})
    instance = hvd.AllReduce()
    assert instance.has_equal_replicas() and hvd.AllReduce.trains_apart is False
    setattr(instance, name, True)
    assert not subclass().has_equal_replicas() and not instance.has_equal_replicas()
