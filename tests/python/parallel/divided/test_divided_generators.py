"""The script's own generators in a divided call."""

from __future__ import annotations

import copy
import random
import threading

import numpy
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.cpu_only("tests/gpu has its own cases"),
    pytest.mark.ranks(2),
    pytest.mark.torch_version,
    pytest.mark.torch_api,
]

GENERATORS = {
    "torch": lambda: torch.Generator().manual_seed(1),
    "the global one of torch": lambda: torch.manual_seed(1),
    "random": lambda: random.Random(1),
    "default_rng": lambda: numpy.random.default_rng(1),
    "Philox": lambda: numpy.random.Generator(numpy.random.Philox(1)),
    "RandomState": lambda: numpy.random.RandomState(1),
    "RandomState with PCG64": lambda: numpy.random.RandomState(numpy.random.PCG64(1)),
}
each_generator = pytest.mark.parametrize("create", GENERATORS.values(), ids=GENERATORS)


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.randn((), generator=generator, dtype=torch.float64).item()
    return generator.gauss(0, 1) if isinstance(generator, random.Random) else generator.normal()


def noise(wanted, options):
    return numpy.array([draw(options["generator"]) if each else 0.0 for each in wanted])


@each_generator
def test_generator_among_the_arguments_gives_each_rank_and_call_its_own_numbers(hvd, create):
    def sequence():
        generator, call = create(), hvd.data_parallel(noise)
        options = {"generator": generator, "the same": generator}
        inside = [x for _ in range(3) for x in call(torch.ones(2 * hvd.size()), options)]
        call(torch.arange(hvd.size()) == 1, options)  # only one rank draws
        return inside, draw(generator)

    inside, outside = sequence()
    assert len(set(inside)) == 6 * hvd.size() and sequence() == (inside, outside)
    assert hvd.allgather_object(outside) == [outside] * hvd.size()


@each_generator
def test_call_that_draws_nothing_or_raises_leaves_the_generator_untouched(hvd, create):
    def fail(rows, generator):
        draw(generator)
        raise OverflowError

    generator = create()
    expected = [draw(generator) for _ in range(3)]
    generator = create()
    first = draw(generator)  # leaves a second normal number in a cache
    hvd.data_parallel(noise)(torch.zeros(4), {"generator": generator})
    with pytest.raises(OverflowError):
        hvd.data_parallel(fail)(torch.zeros(4), generator)
    assert [first, draw(generator), draw(generator)] == expected


def test_each_of_many_generators_advances_on_all_ranks(hvd):
    generators = [random.Random(seed) for seed in range(70)]
    call = hvd.data_parallel(lambda x, all_: numpy.array([draw(all_[i]) for i in x.tolist()]))
    numbers = [x for _ in range(2) for x in call(torch.arange(70), generators)]
    assert len(set(numbers)) == 140
    after = list(map(draw, generators))
    assert hvd.allgather_object(after) == [after] * hvd.size()


@pytest.mark.parametrize("place", ["attribute", "argument with None"])
@pytest.mark.parametrize("kind", ["torch", "random", "default_rng"])
def test_layer_drop_with_a_shared_generator_equals_one_process(hvd, kind, place):
    class LayerDrop(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = nn.ModuleList(nn.Linear(3, 3) for _ in range(4))
            self.generator = GENERATORS[kind]()

        def forward(self, inputs, generator=None):
            for layer in self.layers:
                inputs = layer(inputs) if draw(generator or self.generator) > 0 else inputs
            return inputs

    def run(call):
        extra = {} if place == "attribute" else {"generator": GENERATORS[kind]()}
        return [call(inputs, **extra) for _ in range(4)]

    inputs, model = torch.randn(7, 3), LayerDrop()
    reference = copy.deepcopy(model)
    divided = hvd.data_parallel(model, in_dims={"generator": None})
    torch.testing.assert_close(run(divided), run(reference))


@pytest.mark.parametrize("has_generator", [False, True])
def test_thread_that_prefetches_during_a_call_needs_its_own_generator(hvd, has_generator):
    def second_batch(divide):
        generator = torch.Generator().manual_seed(0) if has_generator else None
        loader, batches = DataLoader(torch.arange(64.0), 32, shuffle=True, generator=generator), []

        def model(inputs):
            thread = threading.Thread(target=lambda: batches.extend(loader))
            thread.start()
            thread.join()
            return inputs

        divide(model)(torch.ones(4))
        return divide(torch.neg)(batches[1])

    if has_generator:
        assert torch.equal(second_batch(hvd.data_parallel), second_batch(lambda x: x))
        return
    with pytest.raises(hvd.MismatchError, match=r"A thread that prefetches .* generator=torch"):
        second_batch(hvd.data_parallel)


def test_batches_that_a_trainer_has_divided_need_no_divided_call(hvd):
    model, batch = nn.Linear(3, 1), torch.randn(4 * hvd.size(), 3)
    reference, part = copy.deepcopy(model), batch[hvd.rank() :: hvd.size()]
    with pytest.raises(hvd.MismatchError, match="already divides the batches, remove data_par"):
        hvd.data_parallel(model)(part)
    _optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters()), model)
    model(part).square().mean().backward()
    reference(batch).square().mean().backward()
    torch.testing.assert_close(model.weight.grad, reference.weight.grad)
