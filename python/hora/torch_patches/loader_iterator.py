"""Patches the constructor of the iterators of ``DataLoader``.

Reason: the constructor draws a seed. After a failure it runs at other steps than in an
uninterrupted job, which would shift all later random numbers.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter


@functools.cache
def patch_loader_iterator(context: Callable[[Any, Any], AbstractContextManager[None]]) -> None:
    """Runs the constructor in ``context(iterator, loader)``. Idempotent."""
    original = _BaseDataLoaderIter.__init__

    @functools.wraps(original)
    def construct(self: Any, loader: Any) -> None:
        with context(self, loader):
            original(self, loader)

    _BaseDataLoaderIter.__init__ = construct  # type: ignore[method-assign]
