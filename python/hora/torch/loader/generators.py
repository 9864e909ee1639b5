"""The random number generators of a loader, its samplers and its dataset."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader, Sampler

from hora.torch.generator_search import find_generators
from hora.torch.generators import Generator, derive_seed, generator_of, seed_generator


def samplers_of(loader: DataLoader[Any]) -> list[Any]:
    """Returns the sampler that yields the loader's batches, and the samplers that it wraps."""
    found: list[Any] = [loader._index_sampler]
    for sampler in found:
        for name, value in getattr(sampler, "__dict__", {}).items():
            is_sampler = isinstance(value, Sampler) or name in ("sampler", "batch_sampler")
            if is_sampler and not any(value is known for known in found):
                found.append(value)
    return found


def own_generators(loader: DataLoader[Any]) -> dict[str, Generator]:
    """Returns the generators of a loader and its samplers. An ``epoch`` counts as one."""
    found = {"loader.generator": generator_of(loader.generator)}
    for index, sampler in enumerate(samplers_of(loader)):
        for name, value in getattr(sampler, "__dict__", {}).items():
            generator = generator_of(value)
            if name == "epoch" and type(value) is int:
                accessors = partial(getattr, sampler, name), partial(setattr, sampler, name)
                generator = Generator(*accessors)
            found[f"sampler {index}.{name}"] = generator
    return {name: generator for name, generator in found.items() if generator is not None}


def dataset_generators(loader: DataLoader[Any]) -> list[Any]:
    """Returns the generators that only the dataset and ``collate_fn`` draw from."""
    of_samplers = (
        x for each in samplers_of(loader) for x in getattr(each, "__dict__", {}).values()
    )
    shared = [loader.generator, *of_samplers, torch.default_generator]
    shared += find_generators((random.random, numpy.random.random))
    found = find_generators((loader.dataset, loader.collate_fn))
    return [each for each in found if not any(each is other for other in shared)]


@contextmanager
def drawing_per_rank(generators: list[Any], rank: int) -> Iterator[None]:
    """Gives the generators other numbers on each rank, inside the block.

    Afterward, a generator that has been used has a new state that does not depend on the rank, and
    any other has its previous state. A dataset may thus also shuffle itself with such a generator.
    """
    saved = []
    for each, accessors in zip(
        generators, filter(None, map(generator_of, generators)), strict=True
    ):
        shared = accessors.get_state()
        seed = derive_seed(shared)
        seed_generator(each, derive_seed(seed, rank))
        saved.append((each, accessors, shared, seed, accessors.get_state()))
    try:
        yield
    finally:
        for each, accessors, shared, seed, own in saved:
            if accessors.get_state() == own:
                accessors.set_state(shared)
            else:
                seed_generator(each, seed)
