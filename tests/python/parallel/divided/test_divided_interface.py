"""The arguments, results, modules and random numbers of ``data_parallel``."""

from __future__ import annotations

import copy
import gc
import inspect
import io
import random
import weakref

import numpy
import pytest
import torch
from torch import nn

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.torch_version,
    pytest.mark.torch_api,
    pytest.mark.filterwarnings("error::RuntimeWarning"),
]


class Model(nn.Module):
    """Returns the number of rows that it has seen, for each row."""

    width = 4

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 4)
        self.register_buffer("offset", torch.ones(1))

    def forward(self, inputs, scale=1):
        return torch.full((len(inputs),), len(inputs) * scale)

    def generate(self, inputs):
        return self(inputs)

    def train(self, mode=True):
        self.last_mode = mode
        return super().train(mode)


def is_divided(hvd, call):
    return call(torch.zeros(3 * hvd.size(), 4)).tolist() == [3] * 3 * hvd.size()


@pytest.mark.ranks(2)
def test_module_replaces_the_original(hvd):
    original = Model()
    model = hvd.data_parallel(original)
    assert isinstance(model, Model) and model.module is original and repr(model) == repr(original)
    assert (model.width, model.layer) == (4, original.layer)
    assert list(inspect.signature(model.forward).parameters) == ["inputs", "scale"]
    assert model.eval().to(torch.double).requires_grad_() is model and not original.last_mode
    model.name, model.head = "new", nn.Linear(1, 1)
    assert original.name == "new" and model.state_dict().keys() == original.state_dict().keys()
    with pytest.raises(AttributeError, match="'Model' object has no attribute 'missing'"):
        _ = model.missing
    assert is_divided(hvd, model) and is_divided(hvd, model.forward)
    assert not is_divided(hvd, model.generate) and not is_divided(hvd, model.module)
    model.forward = model.forward  # as a script does that wraps the method
    assert is_divided(hvd, model)


def test_submodule_keeps_the_keys_of_its_parent_and_a_container_keeps_its_items(hvd):
    parent = nn.Sequential(Model(), nn.Sequential(nn.Linear(1, 1), nn.Tanh()))
    saved = copy.deepcopy(parent.state_dict())
    parent[0], parent[1] = map(hvd.data_parallel, parent)
    nn.init.zeros_(parent[0].layer.weight)
    parent.load_state_dict(saved)
    torch.testing.assert_close(parent.state_dict(), saved)
    assert len(parent[1]) == 2 and list(parent[1]) == [parent[1][0], parent[1][-1]] and parent[0]


@pytest.mark.ranks(2)
def test_copies_of_a_module_are_divided_and_have_their_own_parameters(hvd):
    model = hvd.data_parallel(Model(), in_dims={"scale": None})
    stream = io.BytesIO()
    torch.save(model, stream)
    stream.seek(0)
    for other in copy.deepcopy(model), torch.load(stream, weights_only=False):
        assert is_divided(hvd, other) and other.layer.weight is not model.layer.weight
        assert other(torch.zeros(hvd.size(), 4), torch.tensor([7]).squeeze()).unique() == 7
        torch.testing.assert_close(other.state_dict(), model.state_dict())


@pytest.mark.ranks(2)
def test_decorator_of_a_method_and_with_options(hvd):
    class Owner(nn.Module):
        @hvd.data_parallel(in_dims={"table": None}, out_dims=(0, None))
        def lookup(self, keys, table, *, scale):
            """Looks up."""
            return table[keys] * scale, len(table)

    keys, table = torch.tensor([2, 0, 1]), torch.arange(5.0)
    values, length = Owner().lookup(keys, table=table, scale=keys)
    assert (values.tolist(), length, Owner.lookup.__doc__) == ([4, 0, 1], 5, "Looks up.")


def test_object_of_a_divided_method_may_differ_between_the_ranks(hvd):
    class Agent:
        @hvd.data_parallel
        def act(self, rows):
            return -rows

    agent = Agent()
    agent.history = numpy.arange(hvd.rank() + 1)
    assert agent.act(torch.ones(4)).unique() == -1


@pytest.mark.depends_on_size
def test_arrays_count_as_tensors_and_other_values_pass_unchanged(hvd):
    def function(rows, names, settings):
        assert settings is given and len(rows.T) == len(names) <= -(-5 // hvd.size())
        return {"rows": rows * 2, "names": numpy.char.upper(names), "nothing": None}

    given = {"sizes": [1, 2], "scalar": torch.tensor(3), "device": torch.device("cpu")}
    rows, names = numpy.arange(15.0).reshape(3, 5), numpy.array(list("abcde"))
    result = hvd.data_parallel(function, in_dims=(1, 0, 0), out_dims={"rows": 1})(
        rows, names, given
    )
    assert result["rows"].tolist() == (rows * 2).tolist() and result["nothing"] is None
    assert result["names"].tolist() == list("ABCDE")


@pytest.mark.ranks(2)
def test_change_in_place_inside_the_call_leaves_the_ranks_equal(hvd):
    inputs = torch.ones(4, 2)
    outputs = hvd.data_parallel(lambda x: x.mul_(2))(inputs)
    assert inputs.unique() == 1 and outputs.add_(torch.ones((), requires_grad=True)).unique() == 3


@pytest.mark.ranks(3)
def test_rank_gets_at_most_one_row_of_a_batch_with_fewer_rows_than_ranks(hvd):
    assert hvd.data_parallel(Model())(torch.zeros(hvd.size() - 1, 4)).unique() == 1


@pytest.mark.ranks(2)
def test_shares_set_the_proportions_of_the_parts(hvd):
    model = hvd.data_parallel(Model(), shares=[3] + [1] * (hvd.size() - 1))
    sizes = model(torch.zeros(2 * hvd.size() + 4, 4)).tolist()
    assert sizes == [6] * 6 + [2] * 2 * (hvd.size() - 1)


def test_totals_outside_a_call_return_their_value(hvd):
    value = {"loss": torch.ones(())}
    assert hvd.batch_mean(value, 3) is value and hvd.batch_sum(value) is value


DRAWS = {
    "torch": lambda: torch.rand(()).item(),
    "numpy": numpy.random.normal,
    "random": lambda: random.gauss(0, 1),
}


@pytest.mark.ranks(2)
@pytest.mark.parametrize("kind", DRAWS)
def test_each_rank_and_call_draws_its_own_numbers_and_the_script_keeps_equal_ones(hvd, kind):
    def sequence():
        hvd.set_seed(3)
        draw = hvd.data_parallel(
            lambda x: torch.tensor([DRAWS[kind]() if each else 0.0 for each in x])
        )
        inside = [draw(torch.ones(hvd.size())).tolist() for _ in range(3)]
        draw(torch.arange(hvd.size()) == 1)  # only one rank draws
        return [x for each in inside for x in each], {name: each() for name, each in DRAWS.items()}

    inside, outside = sequence()
    assert len(set(inside)) == 3 * hvd.size() and sequence() == (inside, outside)
    assert hvd.allgather_object(outside) == [outside] * hvd.size()
    hvd.set_seed(3)
    assert {name for name, each in DRAWS.items() if each() != outside[name]} == {kind}


@pytest.mark.ranks(2)
def test_call_that_draws_nothing_leaves_the_generators_untouched(hvd):
    def numbers(call):
        hvd.set_seed(5)
        first = [each() for each in DRAWS.values()]  # leaves a second normal number in a cache
        call(torch.ones(4))
        return first, [each() for each in [*DRAWS.values()] * 2], torch.initial_seed()

    assert numbers(hvd.data_parallel(torch.neg)) == numbers(torch.neg)


def test_call_has_one_collective_and_its_backward_pass_at_most_one(hvd, engine):
    model = nn.Linear(4, 4)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    call = hvd.data_parallel(lambda x, y: {"scores": model(x + y), "classes": x.argmax(1)})
    for needs_grad in False, True:
        before = len(engine.calls)
        inputs = torch.ones(5, 4, requires_grad=needs_grad)
        result = call(inputs, inputs * 2)
        assert len(engine.calls) == before + 1
        with optimizer.no_sync():
            result["scores"].sum().backward()
        assert len(engine.calls) == before + 1 + needs_grad


def test_backward_pass_of_a_returned_mean_does_not_communicate(hvd, engine):
    model = nn.Linear(4, 4)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    loss = hvd.data_parallel(lambda x: 2 * hvd.batch_mean(model(x).mean(), len(x)))(
        torch.ones(4, 4)
    )
    before = len(engine.calls)
    with optimizer.no_sync():
        loss.backward()
    assert len(engine.calls) == before


@pytest.mark.ranks(2)
@pytest.mark.parametrize("fails", [False, True])
def test_call_frees_its_activations_without_the_garbage_collector(hvd, fails):
    model, references = nn.Linear(4, 4), []

    @hvd.data_parallel
    def call(inputs):
        hidden = model(inputs)
        references.extend(map(weakref.ref, (inputs, hidden)))
        if fails and hvd.rank():
            raise OverflowError
        return hvd.batch_mean(hidden.square().mean(), 1), hidden.sin()

    gc.disable()
    try:
        try:
            call(torch.ones(4, 4, requires_grad=True))
        except OverflowError:
            assert fails
        assert [each() for each in references] == [None, None]
    finally:
        gc.enable()
