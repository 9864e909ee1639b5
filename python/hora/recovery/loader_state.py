"""The state that determines the batches of a pass over data loaders."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy
import torch
from torch.utils.data import IterableDataset

from hora.torch.elastic.state.random_state import get_random_state, set_random_state

GENERATORS = (random.Random, numpy.random.Generator, numpy.random.RandomState, torch.Generator)


def samplers_of(loader: Any) -> list[Any]:
    """Returns the samplers of a loader, with those that other samplers wrap."""
    samplers: list[Any] = []
    pending = [loader]
    while pending:
        owner = pending.pop()
        inner = [getattr(owner, name, None) for name in ("sampler", "batch_sampler")]
        if type(owner).__name__ == "DistributedSamplerWrapper":  # Lightning's
            inner.append(owner.dataset._sampler)
        for item in inner:
            if item is not None and not any(item is known for known in samplers):
                samplers.append(item)
                pending.append(item)
    return samplers


def get_state(loaders: Sequence[Any]) -> dict[str, Any]:
    """Returns the generators' states, and the numbers in the datasets, samplers and collators."""
    attributes = (getattr(item, "__dict__", {}).items() for item in _sources(loaders))
    return {
        "global": get_random_state(),
        "generators": [item and item.get_state() for item in _generators(loaders)],
        "own generators": {
            (path, name): copy.deepcopy(value)
            for path, holder in _generator_holders(loaders).items()
            for name, value in vars(holder).items()
            if isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom)
        },
        "numbers": [{k: v for k, v in each if isinstance(v, int | float)} for each in attributes],
    }


def set_state(loaders: Sequence[Any], state: dict[str, Any]) -> None:
    """Loads a result of ``get_state``."""
    set_random_state(state["global"])
    for generator, saved in zip(_generators(loaders), state["generators"], strict=True):
        if generator is not None and saved is not None:
            generator.set_state(saved)
    for source, numbers in zip(_sources(loaders), state["numbers"], strict=True):
        if numbers:
            vars(source).update(numbers)
    holders = _generator_holders(loaders)
    for (path, name), saved in state["own generators"].items():
        if path in holders:
            _set_generator(holders[path], name, saved)


def _set_generator(holder: Any, name: str, saved: Any) -> None:
    """Keeps an existing generator, which other objects may share."""
    current: Any = vars(holder).get(name)
    if type(current) is not type(saved):  # a collator may create it in its first call
        vars(holder)[name] = copy.deepcopy(saved)
    elif isinstance(saved, random.Random):
        current.setstate(saved.getstate())
    elif isinstance(saved, numpy.random.Generator):
        current.bit_generator.state = saved.bit_generator.state
    else:
        current.set_state(saved.get_state())


def worker_reason(loader: Any) -> str:
    """Returns the text for a loader whose workers do not continue their random numbers."""
    dataset = type(getattr(loader, "dataset", loader)).__name__
    return (
        f"the workers that load {dataset} draw other random numbers, if they draw any. Seed them "
        "from the index of each sample, or load without workers"
    )


def stream_reasons(loaders: Sequence[Any], before: dict[str, Any]) -> list[str]:
    """Names the streams that may have drawn global random numbers since a ``get_state``.

    The model has drawn from the same generators, so such a stream may repeat in another order.
    """
    old, new = (
        (item["python"], repr(item["numpy"]), item["torch"].tolist())
        for item in (before["global"], get_random_state())
    )
    datasets = [getattr(loader, "dataset", loader) for loader in loaders]
    return [
        f"{type(item).__name__} draws global random numbers while it is read. Give it a generator"
        for item in datasets
        if old != new and (isinstance(item, IterableDataset) or not hasattr(item, "__getitem__"))
    ]


def _generators(loaders: Iterable[Any]) -> Iterator[torch.Generator | None]:
    for loader in loaders:
        for owner in (loader, *samplers_of(loader)):
            generator = getattr(owner, "generator", None)
            yield generator if isinstance(generator, torch.Generator) else None


def _generator_holders(loaders: Iterable[Any]) -> dict[str, Any]:
    """Returns the sources and the callable objects that they hold, such as transforms."""
    holders = {}
    for index, source in enumerate(_sources(loaders)):
        inner = {k: v for k, v in getattr(source, "__dict__", {}).items() if callable(v)}
        for name, holder in {"": source, **inner}.items():
            if hasattr(holder, "__dict__") and not isinstance(holder, type):
                holders[f"{index}.{name}"] = holder
    return holders


def _sources(loaders: Iterable[Any]) -> Iterator[Any]:
    for loader in loaders:
        parts = [getattr(loader, name, None) for name in ("dataset", "collate_fn")]
        for part in parts:  # the loop also visits what a Subset or Trainer's collator wraps
            inner = (getattr(part, "__dict__", {}).get(x) for x in ("dataset", "data_collator"))
            parts += [x for x in inner if x is not None and not any(x is y for y in parts)]
        for part in (*parts, *samplers_of(loader)):
            if not (hasattr(loader, "state_dict") and hasattr(part, "state_dict")):
                yield part
