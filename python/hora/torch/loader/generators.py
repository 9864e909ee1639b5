"""Finds the samplers of a loader, and their random number generators."""

from __future__ import annotations

from functools import partial
from typing import Any

from torch.utils.data import DataLoader, Sampler

from hora.torch.generators import Generator, generator_of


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
