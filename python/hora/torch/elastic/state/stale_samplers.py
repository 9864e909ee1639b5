"""Warns if a loader reads the shard that its sampler had in an earlier group."""

from __future__ import annotations

import contextlib
import os
import weakref
from typing import Any

from hora import runtime
from hora._internal.script_warnings import warn
from hora.core.ops import reset_count
from hora.torch_patches.loader_iterator import patch_loader_iterator

_positions: set[tuple[int, int]] = set()  # each rank and size that this process has had
_checked: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # iterator: group


def watch_samplers() -> None:
    """Starts the checks, and records the position with which the script creates its samplers."""
    patch_loader_iterator(_no_context, _check_sampler)
    _positions.add((int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))))
    if runtime.is_initialized():
        _positions.add((runtime.rank(), runtime.size()))


def _no_context(*_: Any) -> contextlib.nullcontext[None]:
    return contextlib.nullcontext()


def _check_sampler(iterator: Any) -> None:
    if _checked.get(iterator) == reset_count() or not runtime.is_initialized():
        return
    _checked[iterator], current = reset_count(), (runtime.rank(), runtime.size())
    _positions.add(current)
    sampler = iterator._index_sampler
    while not hasattr(sampler, "num_replicas") and hasattr(sampler, "sampler"):
        sampler = sampler.sampler
    own = getattr(sampler, "rank", -1), getattr(sampler, "num_replicas", -1)
    follows_group = getattr(sampler, "_place", None) is not None  # as hora's samplers do
    if own != current and own in _positions and not follows_group:
        warn(
            f"this loader's {type(sampler).__name__} was created for rank {own[0]} of {own[1]}, "
            f"but the process is now rank {current[0]} of {current[1]}, so each epoch skips or "
            "repeats samples. Create the sampler and the loader inside the training function, or "
            "use ElasticSampler",
        )
