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
from hora.torch.generator_search import find_dataset_generators, find_generators
from torch.utils.data import ConcatDataset, Dataset, Subset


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
    dataset = [Lazy(), LazyList(), dead, random, random.SystemRandom()]
    assert find_generators(dataset) == find_dataset_generators(dataset) == []


REFERENCES = {
    "global variable": "def draw(self): return generator.random()",
    "global object": "box = SimpleNamespace(inner=[generator])\ndef draw(self): return box",
    "bound method": "normal = generator.normal\ndef draw(self): return normal()",
    "function": "def inner(): return generator\ndef draw(self): return inner()",
    "lambda in an attribute": "draw = None\nattribute = [lambda: generator]",
    "property": "draw = property(lambda self: generator)",
    "static method": "draw = staticmethod(lambda: generator)",
    "class attribute": "draw = {'noise': generator}",
    "named class": "class Noise: own = generator\ndef draw(self): return Noise()",
    "base class of a transform": (
        "class Base:\n def __call__(self): return generator\n"
        "class Flip(Base): pass\n"
        "draw, attribute = None, Flip()"
    ),
    "class of a library": (
        "class Flip: __module__, own = 'torch', generator\ndraw, attribute = None, Flip()"
    ),
    "module of a library": (
        "library = type(numpy)('library')\nlibrary.shared = generator\n"
        "def draw(self): return library.shared"
    ),
}


def dataset_of(code, generator, file="script.py", **attributes):
    """Returns a dataset with a method ``draw``, whose global variables are those of ``code``."""
    variables = {"generator": generator, "attribute": None, "__name__": __name__}
    exec(compile(code, file, "exec"), variables := globals() | variables)
    dataset = type("Samples", (Dataset,), {"draw": variables["draw"], **attributes})()
    dataset.attribute = variables["attribute"]
    return dataset


@pytest.mark.parametrize("reference", REFERENCES)
def test_generator_that_the_code_reaches_follows_those_in_attributes(reference):
    generator, held = numpy.random.default_rng(), random.Random()
    dataset = dataset_of(REFERENCES[reference], generator)
    dataset.held = held
    assert find_dataset_generators(Subset(dataset, [0])) == [held, generator]
    assert find_generators(dataset) == [held]


def test_code_of_an_installed_dataset_is_read():
    generator = random.Random()
    file = "/usr/lib/python3/site-packages/samples.py"
    dataset = dataset_of(REFERENCES["function"], generator, file, __module__="torch")
    assert find_dataset_generators(dataset) == [generator]


def test_global_generators_and_those_of_the_constructor_are_omitted():
    code = """
from numpy.random import rand
from random import choice
def draw(self): return rand(), choice(), torch.default_generator, numpy.random.rand, random.random
"""
    assert find_dataset_generators(dataset_of(code, None)) == []
    dataset = dataset_of(REFERENCES["global variable"], random.Random())
    type(dataset).__init__, type(dataset).draw = type(dataset).draw, None
    assert find_dataset_generators(dataset) == []
