"""Gives each rank its own random numbers inside a divided call.

The seeds are a function of the script's generators and of the rank, so they need no state of their
own. A recomputation of the call, which restores the generators, thus draws the same numbers.

The replaced generators are the global ones and those among the arguments. Any other one stays
shared, because a function may draw from it once per batch, as LayerDrop does.
"""

from __future__ import annotations

import ctypes
import functools
import operator
import random
import zlib
from collections.abc import Collection, Iterable
from typing import Any, Protocol

import numpy
import torch

from hora.torch.divided.leaves import Leaf
from hora.torch.divided.options import Dims, dim_of
from hora.torch.generators import Generator, generator_of, gpu_generator, seed_generator

_SEED_LIMIT = 1 << 32
_TWISTER_WORDS = 625  # the key, and the position in it
_RANK_STEP = 0x9E3779B1  # odd, so that the seeds of all ranks differ
_GPU_BIT = 3  # follows those of the global generators on the host
_LAST_BIT = 52  # the header has float64 numbers. All further generators share this bit


class _Replacement(Protocol):
    """Replaces the state of one generator, from its construction until ``restore``."""

    def restore(self) -> bool:
        """Restores the script's state, and returns whether the call has drawn a number."""

    def advance(self) -> None:
        """Draws from the script's state, so that the next call gets another seed."""


def given_generators(leaves: Iterable[Leaf], in_dims: Dims) -> list[Any]:
    """Returns the generators among the arguments, except those for which ``in_dims`` has None."""
    found = (x for x in leaves if x.dim is None and generator_of(x.value) is not None)
    own = (each.value for each in found if dim_of("in_dims", in_dims, each.path) is not None)
    return list({id(each): each for each in own}.values())


class OwnGenerators:
    """Seeds the generators for this rank, from its construction until ``restore``."""

    def __init__(self, rank: int, given: Iterable[Any]) -> None:
        """``given`` is the result of ``given_generators``."""
        offset = rank * _RANK_STEP
        on_host = _Python(offset), _NumPy(offset), _Torch(torch.default_generator, offset)
        self._generators: list[tuple[int, _Replacement]] = list(enumerate(on_host))  # with its bit
        if (gpu := gpu_generator()) is not None:
            # A new seed makes the next cuDNN RNN with dropout wait for the GPU and rebuild its
            # state. graphsafe_set_state would avoid that, but the RNN would then keep one state
            # inside and outside the calls, and in their recomputations.
            self._generators.append((_GPU_BIT, _Torch(gpu, offset)))
        for bit, each in enumerate(given, _GPU_BIT + 1):
            kind = _Torch if isinstance(each, torch.Generator) else _Given
            self._generators.append((min(bit, _LAST_BIT), kind(each, offset)))

    def restore(self) -> int:
        """Restores the script's states. Returns one bit for each generator that has been used."""
        # An argument may share its state with an earlier generator.
        return sum({each.restore() << bit for bit, each in reversed(self._generators)})

    def advance(self, used_by_rank: Collection[int]) -> None:
        """Advances each generator that any rank has used, given all results of ``restore``."""
        used = functools.reduce(operator.or_, used_by_rank)
        for bit, each in self._generators:
            if used >> bit & 1:
                each.advance()


class _Given:
    """A generator of NumPy or ``random`` among the arguments."""

    def __init__(self, value: Any, offset: int) -> None:
        generator = generator_of(value)
        assert generator is not None
        self._value = value
        self._generator: Generator = generator
        self._shared = generator.get_state()
        seed_generator(value, (int(value.random() * _SEED_LIMIT) + offset) % _SEED_LIMIT)
        self._own = generator.get_state()

    def restore(self) -> bool:
        has_drawn: bool = self._generator.get_state() != self._own
        self._generator.set_state(self._shared)
        return has_drawn

    def advance(self) -> None:
        self._value.random()


class _Torch:
    def __init__(self, generator: torch.Generator, offset: int) -> None:
        self._generator = generator
        self._shared = generator.get_state()
        seed = (zlib.crc32(_bytes_of(self._shared)) + offset) % _SEED_LIMIT
        generator.manual_seed(seed)
        is_on_host = generator.device.type == "cpu"
        self._own = _seeded_state(seed) if is_on_host else _bytes_of(generator.get_state())

    def restore(self) -> bool:
        has_drawn = _bytes_of(self._generator.get_state()) != self._own
        self._generator.set_state(self._shared)
        return has_drawn

    def advance(self) -> None:
        torch.empty((), device=self._generator.device).random_(generator=self._generator)


def _bytes_of(state: torch.Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.numel())  # numpy() takes several times as long


@functools.lru_cache(maxsize=1)  # the seed changes only if the script draws from the generator
def _seeded_state(seed: int) -> bytes:
    return _bytes_of(torch.Generator().manual_seed(seed).get_state())


class _Python:
    def __init__(self, offset: int) -> None:
        self._shared = random.getstate()
        self._seed = (random.getrandbits(32) + offset) % _SEED_LIMIT
        random.seed(self._seed)

    def restore(self) -> bool:
        # A comparison of the states would take longer.
        has_drawn = random.random() != _first_number(self._seed)
        random.setstate(self._shared)
        return has_drawn

    def advance(self) -> None:
        random.getrandbits(32)


@functools.lru_cache(maxsize=1)  # the seed changes only if the script draws from the generator
def _first_number(seed: int) -> float:
    return random.Random(seed).random()


class _NumPy:
    """Copies the memory of the Mersenne Twister, because ``get_state`` takes 30 µs."""

    def __init__(self, offset: int) -> None:
        generator = numpy.random.get_bit_generator()  # type: ignore[attr-defined,unused-ignore]
        self._memory = memory = _memory_of(generator)
        self._shared = bytes(memory)
        self._state: Any = None
        # The generator keeps the second of two normal numbers outside that memory.
        normal = numpy.random.standard_normal() if memory else None
        if normal is None or bytes(memory) == self._shared:
            self._state = numpy.random.get_state(legacy=False)
            if normal is not None:
                self._state |= {"has_gauss": 1, "gauss": normal}
        numpy.random.seed((int(numpy.random.random_sample() * _SEED_LIMIT) + offset) % _SEED_LIMIT)
        self._own = self._snapshot()

    def restore(self) -> bool:
        if has_drawn := self._snapshot() != self._own:
            numpy.random.seed(0)  # drops the second normal number
        if self._state is None:
            self._memory[:] = self._shared
        else:
            numpy.random.set_state(self._state)
        return has_drawn

    def advance(self) -> None:
        numpy.random.random_sample()

    def _snapshot(self) -> bytes | str:
        return bytes(self._memory) or repr(numpy.random.get_state(legacy=False))


@functools.lru_cache(maxsize=1)  # also keeps the generator alive
def _memory_of(generator: Any) -> memoryview:
    """Returns the state of a Mersenne Twister, or no bytes for another generator."""
    if type(generator) is not numpy.random.MT19937:
        return memoryview(b"")
    state = (ctypes.c_uint32 * _TWISTER_WORDS).from_address(generator.ctypes.state_address)
    return memoryview(state).cast("B")
