"""Turns the batches of the script's sampler into this rank's tasks."""

from __future__ import annotations

import zlib
from array import array
from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader

from hora import runtime
from hora.torch.generators import derive_seed
from hora.torch.loader.batch_stream import checksum_of
from hora.torch.parallel_loading.index_batches import array_batches
from hora.torch.parallel_loading.loaded_part import Task

_STATE_KEY = "parallel_loader"  # in the state of a StatefulDataLoader


def has_state(value: object) -> bool:
    """Returns whether a ``StatefulDataLoader`` saves the state of ``value``."""
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


class TaskSampler:
    """The batch sampler of the loader that loads the parts. Not thread-safe.

    The seed of a pass is a function of the loader's generator, from which it draws nothing. All
    later random numbers of the script are therefore those of the original.

    Attributes:
        batch_sampler: That of the script's loader.
        sampler: The sampler inside it, whose position an elastic state saves.
        latest_seed: That of the latest pass.
        previous_seed: That of the pass before, if the workers persist. Their further passes draw no
            seed, so the generator may not have changed.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.batch_sampler: Any = loader.batch_sampler
        self.sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
        self.is_persistent = loader.persistent_workers
        self.latest_seed: int | None = None
        self.previous_seed: int | None = None
        self._generator_digest = 0

    def prepare_pass(self, generator: torch.Generator | None, *, has_workers: bool) -> None:
        """Determines the seed of the next pass, before the loader draws from ``generator``."""
        state = (generator or torch.default_generator).get_state()
        self._generator_digest = zlib.crc32(state.numpy().data)
        self.previous_seed = self.latest_seed if has_workers else None

    def __len__(self) -> int:
        return len(self.batch_sampler)

    def __iter__(self) -> Iterator[Task]:
        self.latest_seed = derive_seed(self._generator_digest, self.previous_seed)
        return _Tasks(self, self.latest_seed)


class StatefulTaskSampler(TaskSampler):
    """The sampler for a batch sampler with a state."""

    def state_dict(self) -> Any:
        """Returns the batch sampler's state."""
        return self.batch_sampler.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Loads the batch sampler's state."""
        self.batch_sampler.load_state_dict(state)


class _Tasks:
    """One pass. Its state is that of the batch sampler's iterator, with one more key."""

    def __init__(self, owner: TaskSampler, seed: int) -> None:
        self._owner = owner
        self._arrays = array_batches(owner.batch_sampler)
        self._batches: Any = self._arrays or iter(owner.batch_sampler)
        self._seed = seed
        self._count = 0

    def __iter__(self) -> _Tasks:
        return self

    def __next__(self) -> Task:
        batch: Any = next(self._batches)
        self._count += 1
        if not isinstance(batch, (list, torch.Tensor, numpy.ndarray)):
            batch = list(batch)
        rank, ranks = runtime.rank(), runtime.size()
        size, remainder = divmod(len(batch), ranks)  # as in equal_sizes
        first = rank * size + min(rank, remainder)
        keys = batch[first : first + size + (rank < remainder)]
        if self._arrays is not None:
            keys, digest = keys.tolist(), zlib.crc32(batch)
        else:  # the sampler may refill the batch, and pickle would store the whole order
            keys = keys.clone() if isinstance(keys, torch.Tensor) else keys.copy()
            digest = _digest(batch)
        seed = derive_seed(self._seed, self._count)
        return Task(keys, first, len(batch), digest, seed, self._seed, rank, ranks)

    def state_dict(self) -> dict[str, Any]:
        own = {_STATE_KEY: [self._seed, self._count]}
        return {**self._batches.state_dict(), **own} if has_state(self._batches) else own

    def load_state_dict(self, state: dict[str, Any]) -> None:
        owner, state = self._owner, dict(state)
        seed, self._count = state.pop(_STATE_KEY, (None, 0))  # the original loader saves neither
        owner.latest_seed = self._seed = self._seed if seed is None else seed
        if owner.is_persistent:
            owner.previous_seed = self._seed
        if has_state(self._batches):
            self._batches.load_state_dict(state)
        elif not has_state(owner.batch_sampler):
            deque(islice(self._batches, self._count), maxlen=0)


def with_task_counts(state: Any) -> Any:
    """Completes a state of the original loader, which only counts batches without a state."""
    if type(state) is not dict:
        return state
    if state.get("_sampler_iter_state", ...) is None:
        return state | {"_sampler_iter_state": {_STATE_KEY: [None, state["_sampler_iter_yielded"]]}}
    return {key: with_task_counts(each) for key, each in state.items()}


def _digest(batch: Any) -> int:
    keys = batch if isinstance(batch, list) else batch.tolist()
    try:
        return zlib.crc32(array("q", keys))
    except (TypeError, OverflowError):
        return checksum_of(keys)
