"""Gives each sample its own random numbers."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy
import torch

from hora.torch.generators import derive_seed, generator_of, gpu_generator, seed_generator

_SEED_MASK = (1 << 32) - 1  # NumPy accepts no larger seed, and PyTorch's CPU generator ignores more
_POSITION_STEP = 0x9E3779B1  # odd, so that the seeds of all samples of a batch differ


class SeedGroups:
    """Groups the generators that share a seed, which at first are those with equal states.

    Two transforms need one seed to crop an image and its mask alike. But two independent ones may
    also have been created from the same seed, and would then always fire together. Not thread-safe.

    Attributes:
        generators: The generators.
        accessors: Those of each generator.
        firsts: For each generator, the index of the first one in its group.
    """

    def __init__(self, generators: Sequence[Any]) -> None:
        self.generators = generators
        self.accessors = list(filter(None, map(generator_of, generators)))
        self.firsts = [0] * len(generators)
        self.split()

    @property
    def has_shared_seed(self) -> bool:
        """Whether any group has several generators."""
        return len(set(self.firsts)) < len(self.firsts)

    def split(self) -> None:
        """Separates the generators whose states differ now."""
        if self.has_shared_seed:
            keys = [(x, y.get_state()) for x, y in zip(self.firsts, self.accessors, strict=True)]
            self.firsts = list(map(keys.index, keys))


class BatchSeeds:
    """Seeds the global generators, and the given ones, for the samples of one batch.

    Each generator gets another seed, because those of NumPy and PyTorch would otherwise yield the
    same numbers. Only the generators of one group get the same seed. Not thread-safe.
    """

    def __init__(self, batch_seed: int, groups: SeedGroups) -> None:
        # The native functions take a fraction of the time of those in hora.torch.generators.
        self._accessors: list[tuple[Callable[[], Any], Callable[[Any], object]]] = [
            (random.getstate, random.setstate),
            (partial(numpy.random.get_state, legacy=False), numpy.random.set_state),
        ]
        functions: dict[str, Callable[[int], object]] = {
            "random": random.seed,
            "numpy": numpy.random.seed,
        }
        of_torch = {"torch": torch.default_generator}
        if (gpu := gpu_generator()) is not None:
            of_torch["cuda"] = gpu
        for name, generator in of_torch.items():
            functions[name] = generator.manual_seed
            self._accessors.append((generator.get_state, generator.set_state))
        self._seeds = [(each, derive_seed(batch_seed, name)) for name, each in functions.items()]
        self._accessors += groups.accessors
        for each, first in zip(groups.generators, groups.firsts, strict=True):
            self._seeds.append((partial(seed_generator, each), derive_seed(batch_seed, first)))

    def seed(self, position: int) -> None:
        """Seeds all generators for the sample at ``position`` in the whole batch."""
        offset = position * _POSITION_STEP
        for function, base in self._seeds:
            function((base + offset) & _SEED_MASK)

    def probe(self) -> list[Any]:
        """Returns a value that depends on the state of each generator, and may advance them."""
        # A draw from these two generators takes a fraction of the time of reading their states.
        draws = random.random(), numpy.random.random_sample()
        return [*draws, *(_comparable(get()) for get, _ in self._accessors[len(draws) :])]

    @contextmanager
    def preserving_states(self) -> Iterator[None]:
        """Undoes the enclosed block's changes to the generators."""
        with ExitStack() as stack:
            for get_state, set_state in self._accessors:
                stack.callback(set_state, get_state())
            yield


def _comparable(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _comparable(each) for key, each in state.items()}
    array = state.numpy() if isinstance(state, torch.Tensor) else state
    return array.tobytes() if isinstance(array, numpy.ndarray) else array
