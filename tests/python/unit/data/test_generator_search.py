"""The search for the generators that a dataset holds."""

from __future__ import annotations

import dataclasses
import random
import weakref
from functools import partial
from types import SimpleNamespace

import numpy
import pytest
import torch
from hora.torch.generator_search import find_generators
from torch.utils.data import ConcatDataset, Subset


@dataclasses.dataclass(slots=True)
class Slotted:
    generator: object


def in_module(generator):
    layer = torch.nn.Identity()
    layer.generator = generator
    return torch.nn.Sequential(torch.nn.Sequential(layer))


HOLDERS = {
    "containers": lambda x: {"steps": [("flip", x)]},
    "slots": Slotted,
    "module": in_module,
    "closure": lambda x: lambda: x,
    "default argument": lambda x: lambda generator=x: generator,
    "partial": lambda x: partial(print, file=x),
    "method": lambda x: Slotted(x).__repr__,
    "datasets": lambda x: Subset(ConcatDataset([[Slotted(x)]]), [0]),
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_generator_is_found_once(holder):
    for kind in random.Random, numpy.random.RandomState, numpy.random.default_rng, torch.Generator:
        generator = kind()
        dataset = SimpleNamespace(first=HOLDERS[holder](generator))
        dataset.second, dataset.cycle = HOLDERS[holder](generator), dataset
        assert find_generators(dataset) == [generator]


def test_bound_method_of_a_generator_is_found():
    generators = [random.Random(), numpy.random.RandomState(), numpy.random.default_rng()]
    assert find_generators([each.random for each in generators]) == generators


def test_long_container_is_searched_while_it_has_generators():
    generators = [random.Random() for _ in range(350)]
    assert find_generators(list(map(Slotted, generators))) == generators
    assert find_generators([*map(Slotted, range(100)), generators[0]]) == []


def test_search_runs_no_code_of_the_dataset():
    class Lazy:
        def __getattr__(self, name):
            pytest.fail(f"the search has read {name}")

    class LazyList(list):
        def __iter__(self):
            pytest.fail("the search has loaded a sample")

    dead = weakref.proxy(Lazy())
    assert find_generators([Lazy(), LazyList(), dead, random, random.SystemRandom()]) == []
