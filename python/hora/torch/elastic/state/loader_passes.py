"""Tracks the passes of data loaders, and the workers that have their own random numbers."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import sys
import weakref
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from hora.torch.elastic.state.outdated_iterators import record_iterator
from hora.torch.elastic.state.random_state import preserving_random_state
from hora.torch.loader.wrapped_loader import WrappedLoader
from hora.torch.parallel_loading.source import PartSource


class _Pass(NamedTuple):
    sources: tuple[Any, ...]  # the dataset and the samplers
    has_workers: bool
    loader: weakref.ref[Any]
    is_stateful: bool  # the loader has a state_dict, and resumes its own pass


_passes: weakref.WeakKeyDictionary[Any, _Pass] = weakref.WeakKeyDictionary()  # by iterator
_interrupted: dict[int, Any] = {}  # by id: the datasets and samplers whose next pass is resumed
# The loaders with workers, by id.
_loaders: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def start_pass(iterator: Any, loader: Any) -> AbstractContextManager[None]:
    """Records a pass, and returns the context in which its iterator is constructed.

    A loader with persistent workers draws a seed only in the first pass of its process, which can
    be any epoch. That draw is therefore always undone, except in a wrapped loader, whose state
    records whether it has drawn the seed.
    """
    record_iterator(iterator)
    batches = loader.batch_sampler
    sources = loader.dataset, loader.sampler, batches, getattr(batches, "sampler", None)
    resumed = [_interrupted.pop(id(source), None) is not None for source in sources]
    has_workers = loader.num_workers > 0
    is_stateful = hasattr(loader, "state_dict")
    _passes[iterator] = _Pass(sources, has_workers, weakref.ref(loader), is_stateful)
    if loader.num_workers:
        _loaders[id(loader)] = loader
    if (loader.persistent_workers or any(resumed)) and not isinstance(loader, WrappedLoader):
        return preserving_random_state(loader.generator)
    return contextlib.nullcontext()


def find_loaders() -> list[Any]:
    """Returns all loaders of the process. Searches the whole heap, so it is slow."""
    loaders = (item for item in gc.get_objects() if issubclass(type(item), DataLoader))
    return [item for item in loaders if "batch_sampler" in vars(item)]  # construction may fail


def find_started_loaders() -> None:
    """Records the loaders whose persistent workers started before passes were tracked."""
    if multiprocessing.active_children():
        for item in find_loaders():
            if vars(item).get("_iterator") is not None:
                _loaders[id(item)] = item


def is_abandoned(loader: Any) -> bool:
    """Returns whether the script has left the last pass of a ``StatefulDataLoader``.

    The loader keeps its iterator, so the only sign of a ``break`` is that nothing else refers to
    the iterator. A pass that the current exception has interrupted is not abandoned.
    """
    if loader._iterator is None or getattr(loader, "_initial_iter_for_state_dict", False):
        return False
    references = sys.getrefcount(loader._iterator) - 1  # without the argument
    return references == 1 and sys.exc_info()[0] is None


def has_persistent_workers() -> bool:
    """Returns whether a loader has started workers that outlast a pass."""
    return any(
        item.persistent_workers and item._iterator is not None and not _saves_seeds(item)
        for item in _loaders.values()
    )


def has_active_workers() -> bool:
    """Returns whether running workers will load later batches, with their own generators."""
    abandoned = {id(item._iterator) for item in _loaders.values() if is_abandoned(item)}
    return has_persistent_workers() or any(
        getattr(iterator, "_rcvd_idx", 0) < getattr(iterator, "_send_idx", 0)
        for iterator, item in _passes.items()
        if item.has_workers and id(iterator) not in abandoned and not _saves_seeds(item.loader())
    )


def _saves_seeds(loader: Any) -> bool:
    """Returns whether the state of a loader determines its workers' random numbers."""
    return hasattr(loader, "state_dict") and isinstance(loader.dataset, PartSource)


def is_read_by_workers(source: Any) -> bool:
    """Returns whether a loader with workers is in a pass over a dataset or sampler."""
    return any(item.has_workers for item in _passes_over(source))


def is_in_pass(source: Any) -> bool:
    """Returns whether a loader has started a pass over a dataset or sampler and not ended it."""
    return id(source) in _interrupted or bool(_passes_over(source))


def has_unsaved_pass(objects: Iterable[Any]) -> bool:
    """Returns whether a loader is in a pass whose position none of ``objects`` holds."""
    saved = set(map(id, objects))
    loaders = (item.loader() for item in _passes.values())
    abandoned = {id(item._iterator) for item in loaders if item is not None and is_abandoned(item)}
    for iterator, item in _passes.items():
        # A dataset or sampler may wrap the object that has the position.
        wrapped = (part for each in item.sources for part in getattr(each, "__dict__", {}).values())
        is_running = getattr(iterator, "_num_yielded", 0) and id(iterator) not in abandoned
        if is_running and saved.isdisjoint(map(id, (item.loader(), *item.sources, *wrapped))):
            return True
    return False


def set_interrupted(source: Any, is_interrupted: bool) -> None:
    """Records whether the next pass over a dataset or sampler resumes an earlier one."""
    _interrupted.pop(id(source), None)
    if is_interrupted:
        _interrupted[id(source)] = source


def _passes_over(source: Any) -> list[_Pass]:
    plain = (item for item in _passes.values() if not item.is_stateful)
    return [item for item in plain if id(source) in map(id, item.sources)]
