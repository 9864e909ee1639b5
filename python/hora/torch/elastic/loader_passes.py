"""Tracks the passes of data loaders, so that a resumed pass does not draw its seed again."""

from __future__ import annotations

import contextlib
import weakref
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from hora.torch.elastic.random_state import preserving_random_state


class _Pass(NamedTuple):
    sources: tuple[Any, ...]  # the dataset and the samplers
    has_workers: bool


_passes: weakref.WeakKeyDictionary[Any, _Pass] = weakref.WeakKeyDictionary()  # by iterator
_interrupted: dict[int, Any] = {}  # by id: the datasets and samplers whose next pass is resumed


def start_pass(iterator: Any, loader: Any) -> AbstractContextManager[None]:
    """Records a pass, and returns the context in which its iterator is constructed.

    A loader with persistent workers draws a seed only in the first pass of its process, which can
    be any epoch. That draw is therefore always undone.
    """
    batches = loader.batch_sampler
    sources = loader.dataset, loader.sampler, batches, getattr(batches, "sampler", None)
    resumed = [_interrupted.pop(id(source), None) is not None for source in sources]
    if not hasattr(loader, "state_dict"):  # otherwise the loader resumes its own pass
        _passes[iterator] = _Pass(sources, loader.num_workers > 0)
    if loader.persistent_workers or any(resumed):
        return preserving_random_state(loader.generator)
    return contextlib.nullcontext()


def is_read_by_workers(source: Any) -> bool:
    """Returns whether a loader with workers is in a pass over a dataset or sampler."""
    return any(item.has_workers for item in _passes_over(source))


def is_in_pass(source: Any) -> bool:
    """Returns whether a loader has started a pass over a dataset or sampler and not ended it."""
    return id(source) in _interrupted or bool(_passes_over(source))


def set_interrupted(source: Any, is_interrupted: bool) -> None:
    """Records whether the next pass over a dataset or sampler resumes an earlier one."""
    _interrupted.pop(id(source), None)
    if is_interrupted:
        _interrupted[id(source)] = source


def _passes_over(source: Any) -> list[_Pass]:
    return [item for item in _passes.values() if id(source) in map(id, item.sources)]
