"""The dataset that the loader's workers read: it loads this rank's part of each batch."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any

import numpy
import torch
from torch.utils.data import Dataset, Subset, TensorDataset, get_worker_info

from hora.errors import UsageError
from hora.torch.generator_search import find_generators
from hora.torch.parallel_loading.fields import Names
from hora.torch.parallel_loading.loaded_part import LoadedPart, Task
from hora.torch.parallel_loading.seeds import BatchSeeds
from hora.torch.parts.error_transfer import describe_error


class PartSource(Dataset[Any]):
    """Maps a ``Task`` to a ``LoadedPart``. Each worker has its own copy. Not thread-safe.

    Attributes:
        dataset: The script's dataset.
        collates: Whether the loader has the default ``collate_fn``, which is applied to each part.
        worker_init_fn: The script's function.
        loads_singly: Whether ``__getitems__`` gets single keys, as after it has drawn a number.
    """

    def __init__(self, dataset: Any, divided: Names) -> None:
        self.dataset = dataset
        self.collates = True
        self.worker_init_fn: Callable[[int], None] | None = None
        self.loads_singly = _only_calls_getitem(dataset)
        self._has_getitems = bool(getattr(dataset, "__getitems__", None))
        self._divided = divided
        self._generators: list[Any] = []
        self._searched_pass: int | None = None

    def start_worker(self, worker: int) -> None:
        """Shows the script's dataset to ``get_worker_info()``, and calls ``worker_init_fn``."""
        object.__setattr__(get_worker_info(), "dataset", self.dataset)  # the class is frozen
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
                    part.collate(samples, self._divided)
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
            self._searched_pass, self._generators = task.pass_seed, find_generators(self.dataset)
        if not self.loads_singly:
            samples, has_drawn = self._load_together(task)
            self.loads_singly = (is_first and self._find_new_generators()) or has_drawn
            if len(samples) == 1 or not self.loads_singly:
                return samples
        indices = range(len(task.keys))
        if not is_first:
            return self._load_singly(task, indices)
        samples = self._load_singly(task, indices[:1])
        self._find_new_generators()
        return samples + self._load_singly(task, indices[1:])

    def _load_together(self, task: Task) -> tuple[list[Any], bool]:
        """Returns the result of one call of ``__getitems__``, and whether it has drawn a number."""
        seeds = BatchSeeds(task.seed, self._generators)
        with seeds.preserving_states():
            seeds.seed(task.first)
            unused = seeds.probe()
            seeds.seed(task.first)
            return self._load_several(task.keys), seeds.probe() != unused

    def _load_singly(self, task: Task, indices: range) -> list[Any]:
        seeds, samples = BatchSeeds(task.seed, self._generators), []
        with seeds.preserving_states():
            for index in indices:
                seeds.seed(task.first + index)
                if self._has_getitems:
                    samples += self._load_several(task.keys[index : index + 1])
                else:
                    samples.append(self.dataset[task.keys[index]])
        return samples

    def _find_new_generators(self) -> bool:
        """Returns whether the dataset has created a generator for its first sample."""
        known, self._generators = len(self._generators), find_generators(self.dataset)
        return len(self._generators) > known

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
