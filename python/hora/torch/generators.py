"""Access to the random number generators of PyTorch, NumPy and ``random``.

A state is plain data, so ``torch.load`` accepts it with ``weights_only=True``.
"""

from __future__ import annotations

import hashlib
import random
from array import array
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import numpy
import torch

from hora.torch.operations.devices import receiving_gpu

States = dict[str, Any]  # by the name of the generator


class Generator(NamedTuple):
    """The functions that read and write the state of a generator."""

    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]


def _of_torch(value: torch.Generator) -> Generator:
    def set_state(text: str) -> None:
        value.set_state(torch.frombuffer(bytearray.fromhex(text), dtype=torch.uint8))

    return Generator(lambda: value.get_state().numpy().tobytes().hex(), set_state)


def _of_python(value: Any) -> Generator:
    def get_state() -> list[Any]:
        version, words, gauss = value.getstate()
        return [version, array("I", words).tobytes().hex(), gauss]

    def set_state(state: list[Any]) -> None:
        value.setstate((state[0], tuple(array("I", bytes.fromhex(state[1]))), state[2]))

    return Generator(get_state, set_state)


def _of_numpy(get_state: Callable[[], Any], set_state: Callable[[Any], object]) -> Generator:
    return Generator(lambda: _without_arrays(get_state()), set_state)


def _without_arrays(state: Any) -> Any:
    if isinstance(state, dict):
        return {key: _without_arrays(item) for key, item in state.items()}
    return state.tolist() if isinstance(state, numpy.ndarray) else state


def generator_of(value: object) -> Generator | None:
    """Returns the accessors of a generator of PyTorch, NumPy or ``random``, and otherwise None."""
    if isinstance(value, torch.Generator):
        return _of_torch(value)
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return _of_python(value)
    if isinstance(value, numpy.random.RandomState):
        return _of_numpy(partial(value.get_state, legacy=False), value.set_state)
    if isinstance(value, numpy.random.Generator):
        bits = value.bit_generator
        return _of_numpy(lambda: bits.state, partial(setattr, bits, "state"))
    return None


def derive_seed(*key: object) -> int:
    """Returns 32 bits that depend only on the ``repr`` of ``key``."""
    return int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=4).digest(), "little")


def seed_generator(value: Any, seed: int) -> None:
    """Seeds an object for which ``generator_of`` has a result. ``seed`` has at most 32 bits."""
    if isinstance(value, torch.Generator):
        value.manual_seed(seed)
    elif isinstance(value, numpy.random.Generator):
        value.bit_generator.state = type(value.bit_generator)(seed).state
    elif isinstance(value, numpy.random.RandomState):
        kind = value.get_state(legacy=False)["bit_generator"]
        if kind == "MT19937":
            value.seed(seed)
        else:  # seed() accepts only the Mersenne Twister
            value.set_state(getattr(numpy.random, kind)(seed).state)
    else:
        value.seed(seed)


GLOBAL_GENERATORS = {
    "torch": _of_torch(torch.default_generator),
    "random": _of_python(random),
    "numpy": _of_numpy(partial(numpy.random.get_state, legacy=False), numpy.random.set_state),
}


def gpu_generator() -> torch.Generator | None:
    """Returns the generator of this rank's GPU, or None if the process uses no GPU.

    That GPU is not PyTorch's current one if the script only calls ``to(hvd.device())``.
    """
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return None
    return torch.cuda.default_generators[receiving_gpu().index]


def current_gpu_generator() -> dict[str, Generator]:
    """Returns the accessors of ``gpu_generator`` by name, if the process uses a GPU."""
    generator = gpu_generator()
    return {} if generator is None else {"cuda": _of_torch(generator)}


def get_states(generators: Mapping[str, Generator]) -> States:
    """Returns the state of each generator."""
    return {name: generator.get_state() for name, generator in generators.items()}


def set_states(generators: Mapping[str, Generator], states: States) -> None:
    """Loads a result of ``get_states``. Generators that it lacks do not change."""
    for name in generators.keys() & states.keys():
        generators[name].set_state(states[name])


@contextmanager
def preserving_states(generators: Mapping[str, Generator]) -> Iterator[None]:
    """Undoes the enclosed block's changes to the generators."""
    states = get_states(generators)
    try:
        yield
    finally:
        set_states(generators, states)
