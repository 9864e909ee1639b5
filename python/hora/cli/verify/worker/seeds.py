"""Seeds the global generators, and those of ``random`` and NumPy that the script has created."""

from __future__ import annotations

import gc
import pickle
import random
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any
from zlib import crc32

import numpy
import torch

from hora.cli.verify.records import Draw
from hora.torch.generators import GLOBAL_GENERATORS, generator_of, preserving_states, seed_generator

_KINDS = random.Random, numpy.random.RandomState, numpy.random.Generator
_GLOBAL_METHODS: tuple[Any, ...] = random.getstate, numpy.random.get_state


def created_generators() -> list[Any]:
    """Returns the generators of ``random`` and NumPy, except the global ones."""
    return [each for each in gc.get_objects() if type(each) in _KINDS and not is_global(each)]


def is_global(generator: Any) -> bool:
    """Returns whether it is the default generator of ``random``, NumPy or PyTorch."""
    defaults = [each.__self__ for each in _GLOBAL_METHODS]
    defaults += torch.default_generator, *torch.cuda.default_generators
    return identity(generator) in map(identity, defaults)


def identity(value: Any) -> int:
    """Returns the ``id`` of a value. A mode gets a new object for the same ``torch.Generator``."""
    return int(value._cdata) if issubclass(type(value), torch.Generator) else id(value)


class Generators:
    """The generators of this process. Not thread-safe. ``keeps_seeds`` turns ``seed`` off."""

    def __init__(self, *, keeps_seeds: bool) -> None:
        self._keeps_seeds = keeps_seeds
        self._created: list[Any] = []
        self._own_states: dict[int, int] = {}  # of those, by their ID, before the first seed
        self._states: set[Draw] = set()  # at the latest mark

    def search(self) -> None:
        """Finds the generators that exist now, such as those of an augmentation library."""
        created = created_generators()
        self._own_states = {id(each): self.own_state(each) for each in created}
        self._created = created

    def own_state(self, generator: Any) -> int:
        """Returns a checksum of a generator's state, as it was before ``seed`` changed it."""
        known = self._own_states.get(id(generator))
        return crc32(pickle.dumps(_state_of(generator))) if known is None else known

    def seed(self, *key: object) -> int:
        """Gives all generators on the CPU a seed that depends only on ``key``, and returns it."""
        seed = crc32(ascii(key).encode())
        if not self._keeps_seeds:
            random.seed(seed)
            numpy.random.seed(seed)
            torch.default_generator.manual_seed(seed)
            self.seed_created(seed)
        return seed

    def seed_created(self, seed: int, omitted: Collection[int] = ()) -> None:
        """Seeds the generators that ``search`` has found, unless their ``identity`` is omitted."""
        for generator in self._created:
            if identity(generator) not in omitted:
                seed_generator(generator, seed)

    def mark(self) -> set[Draw]:
        """Returns the generators of ``random`` and NumPy that have advanced since the last call."""
        before, self._states = self._states, self._current_states()
        return self._states - before

    def fingerprint(self) -> object:
        """Returns a value that changes with every draw on the CPU."""
        return self._current_states(), GLOBAL_GENERATORS["torch"].get_state()

    def _current_states(self) -> set[Draw]:
        states = [
            ("random", GLOBAL_GENERATORS["random"].get_state()),
            ("numpy.random", GLOBAL_GENERATORS["numpy"].get_state()),
        ]
        states += map(_state_of, self._created)
        return {Draw(name, crc32(pickle.dumps(state))) for name, state in states}

    @contextmanager
    def seeded(self, *key: object) -> Iterator[None]:
        """Calls ``seed``, and restores the global generators at the end of the block."""
        with preserving_states(GLOBAL_GENERATORS):
            self.seed(*key)
            yield


def _state_of(generator: Any) -> tuple[str, Any]:
    accessors = generator_of(generator)
    assert accessors is not None
    name = "random" if isinstance(generator, random.Random) else "numpy.random"
    return name, accessors.get_state()
