"""Data positions: iterables with a ``state_dict``, of which each rank has its own."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch.utils.data import DistributedSampler as TorchSampler
from torch.utils.data import IterableDataset

from hora._internal.script_warnings import warn
from hora.data import DistributedSampler
from hora.torch.elastic.state import loader_passes
from hora.torch.elastic.state.entries import Entry, Extra, PerRankEntry
from hora.torch.elastic.state.random_state import preserving_random_state
from hora.torch.elastic.state.unfinished_passes import record_saved_pass
from hora.torch.parallel_loading.interface import StatefulParallelLoader

# In the state of a StatefulDataLoader: the sampler's state, and the number of samples read from it.
_BATCHED_KEYS = "sampler_state", "samples_yielded"
_UNBATCHED_KEYS = "_index_sampler_state", "_sampler_iter_yielded"
_ITERATOR_KEYS = {
    "sampler_state": "sampler_iter_state",
    "_index_sampler_state": "_sampler_iter_state",
}


class PositionEntry(PerRankEntry):
    """An iterable with a ``state_dict``, such as a stream or a sampler."""

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Accepts iterables and iterators with ``state_dict`` and ``load_state_dict``."""
        return super().accepts(value) and (
            isinstance(value, Iterable) or hasattr(value, "__next__")
        )

    @property
    def is_count(self) -> bool:
        """Whether the object is torchdata's distributed sampler."""
        return _is_torchdata(self.value, "sampler.StatefulDistributedSampler")

    @property
    def has_fixed_shard(self) -> bool:
        """True, because only the iterable knows how its data is sharded."""
        return True

    def capture(self) -> tuple[Any, Extra]:
        """Returns the position, whether a loader is in a pass, and the epoch of a sampler."""
        if loader_passes.is_read_by_workers(self.value):
            warn(
                f"commit: a DataLoader with workers reads '{self.name}', so its state_dict is not "
                "the position of the training, and a failure would repeat or skip samples. Put a "
                "StatefulDataLoader of torchdata in the state, or use num_workers=0",
            )
        extra: Extra = {"is_in_pass": loader_passes.is_in_pass(self.value)}
        if isinstance(self.value, TorchSampler):
            extra["epoch"] = self.value.epoch
        state = self.value.state_dict()
        if self.is_count:
            vars(self.value).setdefault("set_epoch", partial(_set_epoch, self.value))
            if self.value.next_yielded is not None:  # loaded, but not applied until a pass starts
                state["yielded"] = self.value.next_yielded
        return state, extra

    def load(self, state: Any, extra: Extra | None) -> None:
        """Loads the position."""
        if extra and "epoch" in extra:
            self.value.set_epoch(extra["epoch"])
        self.value.load_state_dict(state)
        loader_passes.set_interrupted(self.value, bool(extra and extra.get("is_in_pass")))


class StatefulLoaderEntry(PositionEntry):
    """torchdata's ``StatefulDataLoader``, which applies a loaded state when its next pass starts.

    Until then its ``state_dict`` would start that pass: it would draw a seed, prefetch before the
    script has called ``set_epoch``, and report a sampler position that has not been loaded yet.
    """

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Accepts the loader and its subclasses."""
        return _is_torchdata(value, "stateful_dataloader.StatefulDataLoader")

    @property
    def is_count(self) -> bool:
        """Whether the dataset is map-style."""
        return not isinstance(self.value.dataset, IterableDataset)

    @property
    def has_fixed_shard(self) -> bool:
        """False if the loader has a sampler of hora, which redistributes the samples."""
        return not self._has_hora_sampler

    @property
    def _has_hora_sampler(self) -> bool:
        return isinstance(self._sampler, DistributedSampler)

    @property
    def _sampler(self) -> Any:
        return getattr(self.value.batch_sampler, "sampler", self.value.sampler)

    def _generators(self) -> list[torch.Generator]:
        found = self.value.generator, getattr(self._sampler, "generator", None)
        return [item for item in found if isinstance(item, torch.Generator)]

    def _parts(self) -> dict[str, Any]:
        """Returns the objects with a ``state_dict`` that a pass changes in this process."""
        dataset = None if self.value.num_workers else self.value.dataset
        parts = {"dataset": dataset, "sampler": self._sampler}
        return {name: part for name, part in parts.items() if Entry.accepts(part)}

    def capture(self) -> tuple[Any, Extra]:
        """Returns the position, and the epoch and the generators that it omits."""
        loader = self.value
        sampler = self._sampler
        generators = [item.get_state() for item in self._generators()]
        extra: Extra = {"generators": generators, "parts": {}}
        if isinstance(sampler, TorchSampler):
            extra["epoch"] = sampler.epoch
        if self._has_hora_sampler:  # the loader's copy is from the time of prefetching
            extra["parts"]["sampler"] = sampler.state_dict()
            extra["has_records"] = sampler._has_records
        if loader._iterator is not None:
            return self._capture_pass(), extra
        if loader.next_iter_state is None:  # no pass has started
            for name, part in self._parts().items():
                with contextlib.suppress(AttributeError):  # its __iter__ creates the position
                    extra["parts"][name] = PositionEntry(name, part, {}).capture()[0]
        # The loader's own method still runs, because a subclass may wrap the state.
        loader._iterator = SimpleNamespace(state_dict=lambda: loader.next_iter_state or {})
        try:
            return loader.state_dict(), extra
        finally:
            loader._iterator = None

    def _capture_pass(self) -> Any:
        """Returns the state of the last pass. An abandoned one is saved as finished."""
        loader = self.value
        is_finished = loader._iterator._finished
        loader._iterator._finished = loader_passes.is_abandoned(loader) or is_finished
        record_saved_pass(self.name, loader, is_unfinished=not loader._iterator._finished)
        try:
            return loader.state_dict()
        finally:
            loader._iterator._finished = is_finished

    def load(self, state: Any, extra: Extra | None) -> None:
        """Ends the current pass, and makes the next one resume at the position."""
        loader = self.value
        extra = extra or {}
        loader._iterator = loader.next_iter_state = None
        record_saved_pass(self.name, loader, is_unfinished=False)
        loader._initial_iter_for_state_dict = False
        loader.load_state_dict(state)
        for name, part in self._parts().items():
            if name in extra.get("parts", ()):
                part.load_state_dict(extra["parts"][name])
        for generator, saved in zip(self._generators(), extra.get("generators", ()), strict=False):
            generator.set_state(saved)
        if "epoch" in extra:
            self._sampler.set_epoch(extra["epoch"])
        if extra.get("has_records"):
            self._sampler._has_records = True
        loader._get_iterator = self._resume_pass

    def adopt(self, state: Any, extra: Extra) -> None:
        """Loads a peer's position, but keeps this rank's shuffling."""
        self.load(state, {**extra, "generators": ()})
        if _is_torchdata(self._sampler, "sampler.RandomSampler"):
            for item in _dicts_with("generator", self.value.next_iter_state):
                item["generator"] = self._sampler.generator.get_state()

    def _resume_pass(self) -> Any:
        """Creates the first iterator after ``load``. A resumed pass draws no random numbers."""
        loader = self.value
        sampler = self._sampler
        del loader._get_iterator
        if loader.next_iter_state is None:
            return loader._get_iterator()
        is_lazy = _is_torchdata(sampler, "sampler.StatefulDistributedSampler")
        key, count = _UNBATCHED_KEYS if loader.batch_sampler is None else _BATCHED_KEYS
        for item in _dicts_with(key, loader.next_iter_state):
            if self._has_hora_sampler:
                item[key], sampler._pending_epoch = sampler.state_dict(), None
                if sampler._has_records and item.get(_ITERATOR_KEYS[key]):  # they have precedence
                    item[_ITERATOR_KEYS[key]] = iter(sampler).state_dict()
            elif is_lazy:  # until its first sample, it reports the end of the previous pass
                item[key]["yielded"] = item[count]
        with preserving_random_state(loader.generator):
            iterator = loader._get_iterator()
        if is_lazy and iterator._finished:  # the next pass would skip all samples
            sampler.next_yielded = None
        return iterator


class ParallelLoaderEntry(StatefulLoaderEntry):
    """The result of ``parallel_loader`` for a ``StatefulDataLoader``.

    Its position is that of the loader of its parts, and does not depend on the rank.
    """

    def __init__(self, name: str, value: Any, objects: Mapping[str, Any]) -> None:
        super().__init__(name, value._part_loader, objects)

    @classmethod
    def accepts(cls, value: Any) -> bool:
        """Accepts only the result for a ``StatefulDataLoader``, which has a position."""
        return isinstance(value, StatefulParallelLoader)

    @property
    def has_fixed_shard(self) -> bool:
        """False, because any number of ranks can divide the remaining batches."""
        return False

    def adopt(self, state: Any, extra: Extra) -> None:
        """Loads a peer's position with its shuffling, which all ranks share."""
        self.load(state, extra)


def _set_epoch(sampler: Any, epoch: int) -> None:
    """Also clears the position of torchdata's sampler, which would apply it to the new epoch."""
    if epoch != sampler.epoch:
        sampler.yielded = 0
        sampler.next_yielded = None
    type(sampler).set_epoch(sampler, epoch)


def _is_torchdata(value: Any, name: str) -> bool:
    """Returns whether ``value`` is of the class "module.Class". Does not import torchdata."""
    module, _, kind = f"torchdata.stateful_dataloader.{name}".rpartition(".")
    return isinstance(value, getattr(sys.modules.get(module), kind, ()))


def _dicts_with(key: str, state: Any) -> Iterator[dict[str, Any]]:
    """Yields the dicts in a loader's state that have ``key``, except for those of the dataset."""
    if isinstance(state, dict):
        if key in state:
            yield state
        for name, item in list(state.items()):
            if name != "dataset_state":
                yield from _dicts_with(key, item)
