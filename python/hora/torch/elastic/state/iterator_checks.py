"""Checks before each batch of a loader, which warn if samples may be lost or repeated."""

from __future__ import annotations

import contextlib
import inspect
import os
import warnings
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from hora import runtime
from hora.core.ops import reset_count
from hora.torch_patches.loader_iterator import patch_loader_iterator

_loaded: dict[str, Any] = {}  # by name: the datasets and samplers of the last load
_checked: weakref.WeakSet[Any] = weakref.WeakSet()  # the iterators created or read since then

_positions: set[tuple[int, int]] = set()  # each rank and size that this process has had
_checked_in: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()  # iterator: group


def record_load(data: Mapping[str, Any]) -> None:
    """Records that these loaders, datasets and samplers have loaded their positions."""
    _checked.clear()
    _loaded.clear()
    for name, item in data.items():
        _loaded[name] = item._index_sampler if isinstance(item, DataLoader) else item


def record_iterator(iterator: Any) -> None:
    """Records a new iterator, which starts at the loaded position."""
    _checked.add(iterator)


def check_iterator(iterator: Any) -> None:
    """Warns once if an iterator reads a dataset or sampler that was loaded after its creation.

    A loaded position takes effect when a pass starts, so such an iterator would ignore it.
    """
    if not _loaded or iterator in _checked:
        return
    _checked.add(iterator)
    if iterator._persistent_workers and not iterator._num_yielded:  # it has started a new pass
        return
    batches = iterator._index_sampler
    sources = set(map(id, (iterator._dataset, batches, getattr(batches, "sampler", None))))
    if name := next((name for name, item in _loaded.items() if id(item) in sources), None):
        warnings.warn(
            f"'{name}' has returned to a commit, but this iterator was created before that and "
            "continues from its own position. Samples may be skipped or repeated. Call "
            "iter(loader) inside the training function",
            stacklevel=3,
        )


class _SavedPass(NamedTuple):
    name: str  # of the loader in the state
    iterator: weakref.ref[Any]
    batches: int  # read before the commit
    call_site: str  # of the commit


_saved: weakref.WeakKeyDictionary[Any, _SavedPass] = weakref.WeakKeyDictionary()  # by loader
# The commits that the script makes within a pass, and those that have caused a warning.
_known_call_sites: set[str] = set()


def record_saved_pass(name: str, loader: Any, *, is_unfinished: bool) -> None:
    """Records whether the last commit would resume the loader's current pass."""
    _saved.pop(loader, None)
    if is_unfinished and loader._iterator._num_yielded:
        iterator = loader._iterator
        _saved[loader] = _SavedPass(name, weakref.ref(iterator), iterator._num_yielded, _caller())


def check_saved_pass(iterator: Any) -> None:
    """Warns once per call site if the first batch after a commit starts a new pass.

    A commit cannot tell that the script has left a pass of a ``StatefulDataLoader`` while the
    script keeps its iterator. The next batch shows it.
    """
    for loader in [each for each in _saved if each._iterator is iterator]:
        saved = _saved.pop(loader)
        is_continued = iterator._num_yielded == saved.batches and saved.iterator() is iterator
        if not is_continued and saved.call_site not in _known_call_sites:
            warnings.warn(
                f"'{saved.name}' has started a new pass, but the commit at {saved.call_site} saved "
                "the previous pass as unfinished, so a recovery from that commit would resume it. "
                "If the pass has ended at that commit, delete the result of iter(loader) first",
                stacklevel=1,
            )
        _known_call_sites.add(saved.call_site)


def _caller() -> str:
    """Returns the files and lines of the two innermost frames outside of hora."""
    frame, places = inspect.currentframe(), list[str]()
    while frame and len(places) < 2:
        if not frame.f_globals.get("__name__", "").startswith("hora."):
            places.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
        frame = frame.f_back
    return ", called from ".join(places)


def watch_samplers() -> None:
    """Starts their checks, and records the position with which the script creates its samplers."""
    patch_loader_iterator(_no_context, _check_sampler)
    _positions.add((int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))))
    if runtime.is_initialized():
        _positions.add((runtime.rank(), runtime.size()))


def _no_context(*_: Any) -> contextlib.nullcontext[None]:
    return contextlib.nullcontext()


def _check_sampler(iterator: Any) -> None:
    """Warns if a loader reads the shard that its sampler had in an earlier group."""
    if _checked_in.get(iterator) == reset_count() or not runtime.is_initialized():
        return
    _checked_in[iterator], current = reset_count(), (runtime.rank(), runtime.size())
    _positions.add(current)
    sampler = iterator._index_sampler
    while not hasattr(sampler, "num_replicas") and hasattr(sampler, "sampler"):
        sampler = sampler.sampler
    own = getattr(sampler, "rank", -1), getattr(sampler, "num_replicas", -1)
    follows_group = getattr(sampler, "_place", None) is not None  # as hora's samplers do
    if own != current and own in _positions and not follows_group:
        warnings.warn(
            f"this loader's {type(sampler).__name__} was created for rank {own[0]} of {own[1]}, "
            f"but the process is now rank {current[0]} of {current[1]}, so each epoch skips or "
            "repeats samples. Create the sampler and the loader inside the training function, or "
            "use ElasticSampler",
            stacklevel=3,
        )
