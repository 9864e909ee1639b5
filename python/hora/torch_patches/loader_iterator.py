"""Patches the constructor and ``__next__`` of the iterators of ``DataLoader``.

Reason: the constructor draws a seed. After a failure it runs at other steps than in an
uninterrupted job, which would shift all later random numbers. An iterator from before a
failure ignores the restored position, and a sampler the new group, which only ``__next__`` can
report. ``SyncBatchNorm`` must know whether a loader or a ``DistributedSampler``, whose ``__iter__``
is patched too, has given this rank only a part of a batch.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch.utils.data import DistributedSampler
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


@functools.cache
def observe_batches(on_batch: Callable[[Any, Any], None], on_end: Callable[[Any], None]) -> None:
    """Calls ``on_batch(iterator, batch)`` after each batch, and then ``on_end``. Idempotent."""
    original = _BaseDataLoaderIter.__next__

    @functools.wraps(original)
    def read(self: Any) -> Any:
        try:
            batch = original(self)
        except StopIteration:
            on_end(self)
            raise
        on_batch(self, batch)
        return batch

    _BaseDataLoaderIter.__next__ = read  # type: ignore[method-assign]


@functools.cache
def observe_distributed_samplers(on_iteration: Callable[[Any], None]) -> None:
    """Calls ``on_iteration(sampler)`` at the start of each iteration. Idempotent."""
    original = DistributedSampler.__iter__

    @functools.wraps(original)
    def iterate(self: Any) -> Any:
        on_iteration(self)
        return original(self)

    DistributedSampler.__iter__ = iterate  # type: ignore[method-assign]
