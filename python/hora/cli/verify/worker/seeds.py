"""Seeds the global generators, and those of ``random`` and NumPy that the script has created."""

from __future__ import annotations

import gc
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from zlib import crc32

import numpy
import torch

from hora.torch.loader.generators import GLOBAL_GENERATORS, preserving_states

_KINDS = random.Random, numpy.random.RandomState, numpy.random.Generator


def seed_globals(seed: int) -> None:
    """Does what ``hvd.set_seed`` does."""
    random.seed(seed)
    numpy.random.seed(seed)
    torch.manual_seed(seed)


class Generators:
    """The generators of this process. Not thread-safe."""

    def __init__(self) -> None:
        self._created: list[Any] = []

    def search(self) -> None:
        """Finds the generators that exist now, such as those of an augmentation library."""
        self._created = [each for each in gc.get_objects() if type(each) in _KINDS]

    def seed(self, *key: object) -> None:
        """Gives all generators on the CPU a seed that depends only on ``key``."""
        seed = crc32(ascii(key).encode())
        random.seed(seed)
        numpy.random.seed(seed)
        torch.default_generator.manual_seed(seed)
        for generator in self._created:
            if isinstance(generator, numpy.random.Generator):
                generator.bit_generator.state = type(generator.bit_generator)(seed).state
            else:
                generator.seed(seed)

    @contextmanager
    def seeded(self, *key: object) -> Iterator[None]:
        """Calls ``seed``, and restores the global generators at the end of the block."""
        with preserving_states(GLOBAL_GENERATORS):
            self.seed(*key)
            yield
