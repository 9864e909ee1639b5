"""Patches the constructor and ``__next__`` of the iterators of ``DataLoader``.

Reason: the constructor draws a seed. After a failure it runs at other steps than in an
uninterrupted job, which would shift all later random numbers. An iterator from before a
failure ignores the restored position, and a sampler the new group, which only ``__next__`` can
report.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data.dataloader import _BaseDataLoaderIter


@functools.cache
def patch_loader_iterator(
    context: Callable[[Any, Any], AbstractContextManager[None]], *checks: Callable[[Any], None]
) -> None:
    """Runs the constructor in ``context(iterator, loader)``, and ``checks`` before each batch.

    Idempotent.
    """
    original = _BaseDataLoaderIter.__init__
    original_next = _BaseDataLoaderIter.__next__

    @functools.wraps(original)
    def construct(self: Any, loader: Any) -> None:
        with context(self, loader):
            original(self, loader)

    @functools.wraps(original_next)
    def read(self: Any) -> Any:
        for check in checks:
            check(self)
        return original_next(self)

    _BaseDataLoaderIter.__init__ = construct  # type: ignore[method-assign]
    _BaseDataLoaderIter.__next__ = read  # type: ignore[method-assign]
