"""Determines whether the script may be working on this rank's part of a batch.

Parts come from ``wrap_loader`` and from distributed samplers. hora cannot see from which batch a
tensor comes, so it follows the iterations that yield parts:

| The parts are in use | While |
|---|---|
| Of a loader | The iteration runs |
| Of a loader that has yielded them with gradients enabled | The script keeps its earlier batches |
| Of such a loader that was read ahead, as by a prefetcher | The caller has seen no whole batch |
| Of a sampler that the script iterates without a ``DataLoader`` | The sampler exists |
"""

from __future__ import annotations

import threading
import weakref
from collections import deque
from itertools import count
from typing import Any

import torch

from hora.data.balanced_batches import BalancedBatches
from hora.data.sampler import iterated_samplers
from hora.torch.loader.arguments import is_sharding
from hora.torch.loader.generators import samplers_of
from hora.torch.loader.passes import PartSampler
from hora.torch.loader.prefetch_check import reference_to
from hora.torch_patches.loader_iterator import observe_batches, observe_distributed_samplers


class _Iteration:
    """One iteration of a loader that yields parts."""

    def __init__(self, iterator: object) -> None:
        self.time = 0  # that of the latest batch
        self.is_used = False  # a layer has trained since the first batch
        self.has_ended = False
        self._iterator = weakref.ref(iterator)
        self._has_gradients = self._has_read_ahead = False
        self._last_two: deque[weakref.ref[Any] | None] = deque(maxlen=2)

    def add(self, batch: object, time: int) -> None:
        self._has_read_ahead |= bool(self._last_two) and not self.is_used
        self._has_gradients |= torch.is_grad_enabled()
        self._last_two.append(reference_to(batch))
        self.time = time

    @property
    def is_running(self) -> bool:
        return not self.has_ended and self._iterator() is not None

    @property
    def is_kept(self) -> bool:
        """Whether the batch before the last one exists. The loop's variable keeps only the last."""
        earlier = self._last_two[0] if self._has_gradients and len(self._last_two) > 1 else None
        return earlier is not None and earlier() is not None

    @property
    def is_ahead(self) -> bool:
        """Whether the script may still have copies of batches on which it has not trained."""
        return self._has_gradients and (self._has_read_ahead or not self.is_used)


class ShardedBatches:
    """Follows the iterations of all loaders after ``watch``. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clock = count(1)
        self._by_iterator: weakref.WeakKeyDictionary[Any, _Iteration | None]
        self._by_iterator = weakref.WeakKeyDictionary()  # None for a loader of whole batches
        self._iterations: list[_Iteration] = []  # the running ones, and those with kept batches
        self._ahead_at = 0  # the latest time of an ended iteration that was read ahead

    def watch(self) -> None:
        """Patches PyTorch's loaders and its ``DistributedSampler``. Idempotent."""
        observe_batches(self._on_batch, self._on_end)
        observe_distributed_samplers(_on_sampler)

    def now(self) -> int:
        """Returns a time after all batches so far."""
        return next(self._clock)

    def count_use(self) -> None:
        """Records that a layer trains, possibly on the batches of the running iterations."""
        with self._lock:
            self._drop_ended()
            for each in self._iterations:
                each.is_used = True

    def are_in_use(self, whole_at: int) -> bool:
        """Returns the answer for a layer that has got its latest whole batch at ``whole_at``."""
        with self._lock:
            self._drop_ended()
            return bool(self._iterations or iterated_samplers) or self._ahead_at > whole_at

    def _drop_ended(self) -> None:
        for each in [each for each in self._iterations if not each.is_running]:
            if each.is_ahead:
                self._ahead_at = max(self._ahead_at, each.time)
            if not each.is_kept:
                self._iterations.remove(each)

    def _on_batch(self, iterator: Any, batch: object) -> None:
        with self._lock:
            if iterator not in self._by_iterator:
                self._by_iterator[iterator] = self._start(iterator)
            if (iteration := self._by_iterator[iterator]) is not None:
                iteration.add(batch, self.now())

    def _start(self, iterator: Any) -> _Iteration | None:
        samplers = samplers_of(iterator)
        for each in samplers:
            iterated_samplers.pop(id(each), None)
        if not any(map(_yields_parts, samplers)):
            return None
        self._drop_ended()
        self._iterations.append(_Iteration(iterator))
        return self._iterations[-1]

    def _on_end(self, iterator: object) -> None:
        with self._lock:  # a loader with persistent workers reuses its iterator
            if (iteration := self._by_iterator.pop(iterator, None)) is not None:
                iteration.has_ended = True


def _yields_parts(sampler: object) -> bool:
    return isinstance(sampler, (PartSampler, BalancedBatches)) or is_sharding(sampler)


def _on_sampler(sampler: object) -> None:
    if is_sharding(sampler):
        iterated_samplers[id(sampler)] = sampler


sharded_batches = ShardedBatches()
