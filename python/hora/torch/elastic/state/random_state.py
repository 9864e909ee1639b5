"""The global random number generators of a process: PyTorch's, Python's and NumPy's."""

from __future__ import annotations

import contextlib
import random
from array import array
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy
import torch

from hora.torch.generators import gpu_generator
from hora.torch.operations.devices import receiving_gpu

GENERATOR_KEYS = "torch", "python", "numpy", "cuda"


def get_random_state() -> dict[str, Any]:
    """Returns the states of the global generators, including that of this rank's GPU."""
    version, words, gauss = random.getstate()
    state = {
        "torch": torch.get_rng_state(),
        "python": [version, array("I", words).tobytes(), gauss],
        "numpy": numpy.random.get_state(legacy=False),
    }
    if (gpu := gpu_generator()) is not None:
        state["cuda"] = gpu.get_state()
    return state


def set_random_state(state: dict[str, Any]) -> None:
    """Loads a result of ``get_random_state``."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(array("I", words)), gauss))
    torch.set_rng_state(state["torch"])
    numpy.random.set_state(state["numpy"])
    if "cuda" in state and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"], receiving_gpu())


@contextlib.contextmanager
def preserving_random_state(generator: torch.Generator | None) -> Iterator[None]:
    """Undoes the enclosed block's draws from the global generators and from ``generator``."""
    state = get_random_state()
    own = [] if generator is None else [(generator, generator.get_state())]
    try:
        yield
    finally:
        set_random_state(state)
        for item, saved in own:
            item.set_state(saved)


def make_seed_undo(generators: Sequence[torch.Generator], loaders: int) -> Callable[[], None]:
    """Returns a function that rewinds the generators if data loaders have drawn seeds from them.

    A ``DataLoader`` draws a seed whenever a pass starts. A resumed pass starts a second time, which
    would shift all later random numbers. The function undoes up to ``loaders`` such draws, and does
    not change a generator that was used in any other way.
    """
    return partial(_undo_seeds, [(item, item.get_state()) for item in generators], loaders)


def _undo_seeds(states: list[tuple[torch.Generator, torch.Tensor]], loaders: int) -> None:
    for generator, state in states:
        probe = torch.Generator().set_state(state)
        for _ in range(loaders):
            torch.empty((), dtype=torch.int64, device="cpu").random_(generator=probe)
            if torch.equal(probe.get_state(), generator.get_state()):
                generator.set_state(state)
                break
