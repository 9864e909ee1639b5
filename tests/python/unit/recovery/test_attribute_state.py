"""The attributes that a trainer's commit adds to its checkpoint."""

from __future__ import annotations

import io
import random

import numpy
import pytest

torch = pytest.importorskip("torch")

from hora.recovery.attribute_state import AttributeState, Owner  # noqa: E402


class Meter:
    def __init__(self):
        self.total = 0


class Model(torch.nn.Linear):
    def __init__(self, path):
        super().__init__(2, 2)
        self.path = path
        self.is_first = False
        self.history = []
        self.meter = Meter()
        self.view = self.weight.data
        self.gain = torch.zeros(1, requires_grad=True)
        self.counts = numpy.zeros(2)
        self.generator = random.Random(0)
        self.register_buffer("cache", torch.zeros(1), persistent=False)


def start(path):
    model = Model(path)
    state = AttributeState(model, {"Model": Owner(model)})
    state.on_set_up()
    return model, state


def commit(state):
    torch.save(state.dump(), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def test_changes_survive_two_restarts_and_the_rest_stays_as_the_script_has_set_it():
    first, state = start("attempt 0")
    first.history.append({"loss": torch.ones(1)})
    first.meter.total = 3
    first.added = (1, "a")
    first.counts[1] = 4
    for tensor in (first.cache, first.gain, first.weight):
        tensor.data += 5
    first.generator.random()
    first.eval().bias.requires_grad_(False)
    for path in ("attempt 1", "attempt 2"):
        saved = commit(state)
        model, state = start(path)
        history = model.history
        gain = model.gain
        model.is_first = True  # as a repeated hook does
        assert state.load(saved) == []
        assert (model.path, model.is_first, model.training) == (path, False, False)
        assert (model.meter.total, model.added, model.counts[1]) == (3, (1, "a"), 4)
        assert (history, gain.item(), model.cache.item()) == ([{"loss": 1}], 5, 5)
        assert model.generator.getstate() == first.generator.getstate()
        assert [item.requires_grad for item in model.parameters()] == [True, False]
        assert model.view.data_ptr() == model.weight.data_ptr()


def test_new_attribute_that_cannot_be_saved_is_named():
    model, state = start("")
    model.batches = iter([])
    (reason,) = start("")[1].load(commit(state))
    assert "Model.batches" in reason


def test_own_schedulers_and_the_buffers_of_this_rank_are_restored():
    def start_with_scheduler():
        model, state = start("")
        model.register_buffer("count", torch.zeros(1))
        model.optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        model.schedule = torch.optim.lr_scheduler.StepLR(model.optimizer, 1, 0.5)
        return model, state

    first, saved = start_with_scheduler()
    model, state = start_with_scheduler()
    first.optimizer.step()
    first.schedule.step()
    first.count += 3
    assert state.load(commit(saved)) == []
    assert (model.schedule.last_epoch, model.optimizer.param_groups[0]["lr"]) == (1, 0.5)
    assert model.count == 3


@pytest.mark.parametrize("name", ["activation", "weight"])
def test_replaced_module_or_new_hook_is_named(name):
    first, saved = start("")
    model, state = start("")
    first.activation = torch.nn.ReLU()
    model.activation = torch.nn.ReLU()
    if name == "weight":
        first.weight.register_hook(torch.zeros_like)
    else:
        first.activation = torch.nn.Tanh()
    (reason,) = state.load(commit(saved))
    assert f"replaced {name}, or has changed its hooks" in reason
