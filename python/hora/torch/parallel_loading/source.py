"""The dataset that the loader's workers read: it loads this rank's part of each batch."""

from __future__ import annotations

import numbers
import random
import traceback
from collections.abc import Callable
from contextlib import suppress
from itertools import cycle, islice
from typing import Any

import numpy
import torch
from torch.utils.data import Dataset, Subset, TensorDataset, get_worker_info

from hora.data.dataset_digest import dataset_length
from hora.errors import UsageError
from hora.torch.generator_search import find_dataset_generators
from hora.torch.generators import derive_seed
from hora.torch.parallel_loading.fields import Names
from hora.torch.parallel_loading.loaded_part import LoadedPart, Task
from hora.torch.parallel_loading.seeds import BatchSeeds, SeedGroups
from hora.torch.parts.error_transfer import describe_error

_TRIAL_SAMPLES = 64  # generators share a seed if they stay equal for so many samples


class PartSource(Dataset[Any]):
    """Maps a ``Task`` to a ``LoadedPart``. Each worker has its own copy. Not thread-safe.

    Attributes:
        dataset: The script's dataset.
        collates: Whether the loader has the default ``collate_fn``, which is applied to each part.
        worker_init_fn: The script's function.
        rank: This rank, for the seeds of its workers.
        loads_singly: Whether ``__getitems__`` gets single keys, as after it has drawn a number.
    """

    def __init__(self, dataset: Any, divided: Names) -> None:
        self.dataset = dataset
        self.collates = True
        self.worker_init_fn: Callable[[int], None] | None = None
        self.rank = 0
        self.loads_singly = _only_calls_getitem(dataset)
        self._has_getitems = bool(getattr(dataset, "__getitems__", None))
        self._divided = divided
        self._groups = SeedGroups([])
        self._searched_pass: int | None = None

    @property
    def splits_getitems(self) -> bool:
        """Whether the dataset's own ``__getitems__`` gets single keys."""
        return self.loads_singly and not _only_calls_getitem(self.dataset)

    def start_worker(self, worker: int) -> None:
        """Gives the worker the script's dataset and its own seed, and calls ``worker_init_fn``."""
        info = get_worker_info()
        assert info is not None
        seed = info.seed + self.rank * info.num_workers  # as if one loader had all ranks' workers
        object.__setattr__(info, "dataset", self.dataset)  # the class is frozen
        object.__setattr__(info, "seed", seed)
        if self.rank:
            random.seed(seed)
            numpy.random.seed(derive_seed(seed))
            torch.manual_seed(seed)
        self._searched_pass = None
        if self.worker_init_fn is not None:
            self.worker_init_fn(worker)

    def __getitems__(self, task: Task) -> LoadedPart:
        """Returns an exception as a result, so that the loaders of all ranks count the batch."""
        part, is_worker = LoadedPart(task._replace(keys=None)), get_worker_info() is not None
        try:
            if len(task.keys):
                samples = self.load(task)
                if self.collates:
                    self._collate(part, samples)
                else:
                    part.set_samples(samples)
        except Exception as error:
            failure = (describe_error(error), traceback.format_exc()) if is_worker else error
            return LoadedPart(part.task, failure=failure)
        part.loads_singly = self.loads_singly
        if is_worker:
            part.samples = None
        return part

    def load(self, task: Task) -> list[Any]:
        """Returns the samples of a task, each of which has its own seed."""
        if _only_selects(self.dataset):
            return [self.dataset[each] for each in task.keys]
        is_first = task.pass_seed != self._searched_pass
        if is_first:  # the script may have changed the dataset
            self._searched_pass = task.pass_seed
            self._group_generators(find_dataset_generators(self.dataset), task)
        if not self.loads_singly:
            samples, has_drawn = self._load_together(task)
            self.loads_singly = (is_first and self._find_new_generators(task)) or has_drawn
            if len(samples) == 1 or not self.loads_singly:
                return samples
        indices = range(len(task.keys))
        if not is_first:
            return self._load_singly(task, indices)
        samples = self._load_singly(task, indices[:1])
        self._find_new_generators(task)
        return samples + self._load_singly(task, indices[1:])

    def _collate(self, part: LoadedPart, samples: list[Any]) -> None:
        try:
            part.collate(samples, self._divided)
        except Exception:
            if not self.splits_getitems:
                raise
            part.set_samples(samples)  # collating the whole batch then raises, and names the cause

    def _load_together(self, task: Task) -> tuple[list[Any], bool]:
        """Returns the result of one call of ``__getitems__``, and whether it has drawn a number."""
        seeds = BatchSeeds(task.seed, self._groups)
        with seeds.preserving_states():
            seeds.seed(task.first)
            unused = seeds.probe()
            seeds.seed(task.first)
            return self._load_several(task.keys), seeds.probe() != unused

    def _load_singly(self, task: Task, indices: range) -> list[Any]:
        seeds, samples = BatchSeeds(task.seed, self._groups), []
        with seeds.preserving_states():
            for index in indices:
                seeds.seed(task.first + index)
                samples.append(self._load_one(task.keys[index : index + 1]))
        return samples

    def _find_new_generators(self, task: Task) -> bool:
        """Returns whether the dataset has created a generator for its first sample."""
        known, found = self._groups.generators, find_dataset_generators(self.dataset)
        if list(map(id, found)) != list(map(id, known)):
            self._group_generators(found, task)
        return len(found) > len(known)

    def _group_generators(self, generators: list[Any], task: Task) -> None:
        """Loads the same samples with the same seeds everywhere, so that all find equal groups."""
        self._groups = groups = SeedGroups(generators)
        if not groups.has_shared_seed:
            return
        keys, length = task.keys, dataset_length(self.dataset)
        if length and isinstance(keys[0], (numbers.Integral, torch.Tensor)):
            keys = list(range(min(length, _TRIAL_SAMPLES)))
        seeds = BatchSeeds(0, groups)
        with seeds.preserving_states():
            for position, index in enumerate(islice(cycle(range(len(keys))), _TRIAL_SAMPLES)):
                seeds.seed(position)
                with suppress(Exception):  # a damaged sample raises in its own batch
                    self._load_one(keys[index : index + 1])
                    groups.split()
                if not groups.has_shared_seed:
                    break

    def _load_one(self, keys: Any) -> Any:
        """Takes a slice with one key, which has the type that the sampler has chosen."""
        return self._load_several(keys)[0] if self._has_getitems else self.dataset[keys[0]]

    def _load_several(self, keys: Any) -> list[Any]:
        samples = self.dataset.__getitems__(keys)
        if not isinstance(samples, list) or len(samples) != len(keys):
            length = f" of length {len(samples)}" if isinstance(samples, list) else ""
            raise UsageError(
                f"parallel_loader: {type(self.dataset).__name__}.__getitems__ has returned a "
                f"{type(samples).__name__}{length} for {len(keys)} indices. Return a list with one "
                "sample per index, or use the original loader"
            )
        return samples


class StatefulPartSource(PartSource):
    """The source for a dataset with a state, which a ``StatefulDataLoader`` saves."""

    def state_dict(self) -> Any:
        """Returns the dataset's state."""
        return self.dataset.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Loads the dataset's state."""
        self.dataset.load_state_dict(state)


def keep_part(part: Any) -> Any:
    """The ``collate_fn`` for a ``PartSource``."""
    return part


def _only_selects(dataset: Any) -> bool:
    """Returns whether the dataset runs no code that could draw a number, and needs no seeds."""
    while type(dataset) is Subset:
        dataset = dataset.dataset
    if type(dataset) is TensorDataset:
        return all(type(each) is torch.Tensor for each in dataset.tensors)
    return type(dataset) in (list, tuple, range, torch.Tensor, numpy.ndarray)


def _only_calls_getitem(dataset: Any) -> bool:
    """Returns whether single samples take no longer, as for the results of ``random_split``."""
    while getattr(type(dataset), "__getitems__", None) is Subset.__getitems__:
        dataset = dataset.dataset
    return not getattr(dataset, "__getitems__", None)
