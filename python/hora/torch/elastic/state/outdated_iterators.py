"""Warns if the script continues a loader's iterator after its position has returned to a commit.

A loaded position takes effect when a pass starts, so such an iterator would ignore it.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader

from hora._internal.script_warnings import warn

_loaded: dict[str, Any] = {}  # by name: the datasets and samplers of the last load
_checked: weakref.WeakSet[Any] = weakref.WeakSet()  # the iterators created or read since then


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
    """Warns once if an iterator reads a dataset or sampler that was loaded after its creation."""
    if not _loaded or iterator in _checked:
        return
    _checked.add(iterator)
    if iterator._persistent_workers and not iterator._num_yielded:  # it has started a new pass
        return
    batches = iterator._index_sampler
    sources = set(map(id, (iterator._dataset, batches, getattr(batches, "sampler", None))))
    if name := next((name for name, item in _loaded.items() if id(item) in sources), None):
        warn(
            f"'{name}' has returned to a commit, but this iterator was created before that and "
            "continues from its own position. Samples may be skipped or repeated. Call "
            "iter(loader) inside the training function",
        )
