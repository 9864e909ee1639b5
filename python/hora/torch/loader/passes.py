"""This rank's parts of the batches of one pass."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import numpy
import torch
from torch.utils.data import DataLoader

from hora.core.ops import reset_count
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.loader.batch_stream import BatchStream, Position, checksum_of
from hora.torch.optimizer.activity import activity


class Part(NamedTuple):
    """This rank's part of a batch."""

    batch: Any  # the keys of all ranks
    keys: Any  # those that this rank loads
    size: int  # 0 if the rank only repeats a sample
    total: int  # the number of samples of all ranks
    is_equal: bool  # all ranks have parts of the same size


def divide(batch: Any, rank: int, ranks: int) -> Part:
    """Returns a rank's contiguous part. A key that is not a sequence counts as one sample."""
    is_array = isinstance(batch, (torch.Tensor, numpy.ndarray)) and batch.ndim > 0
    if not (is_array or isinstance(batch, list)):
        return Part(batch, batch, int(rank == 0), 1, ranks == 1)
    size, remainder = divmod(len(batch), ranks)
    first = rank * size + min(rank, remainder)
    size += rank < remainder
    keys = batch[first : first + size] if size else batch[:1]
    return Part(batch, keys, size, len(batch), not remainder)


class Pass:
    """An iterator over the keys of this rank's parts, which PyTorch's workers read ahead.

    Attributes:
        original: The script's loader.
        group: The ``reset_count`` of the ranks that divide the batches.
        is_left: Whether the script has dropped its iterator, as after a ``break``.
        has_ended: Whether the script has reached the end of the iterator.
        latest: The part that the script has received last.
        activity_at_batch: The total and the weighted ``activity`` at that time.
        has_gradients: Whether autograd was enabled at that time.
    """

    def __init__(
        self, original: DataLoader[Any], stream: BatchStream, process_set: ProcessSet
    ) -> None:
        self.original = original
        self.stream = stream
        self.group = reset_count()
        self.is_left = self.has_ended = self.has_gradients = False
        self.activity_at_batch = activity.total, activity.weighted
        self._activity_at_start = activity.total
        self._place = rank_in_set(process_set)
        self._loading: deque[Part] = deque()
        self.latest: Part | None = None

    def __iter__(self) -> Pass:
        return self

    def __next__(self) -> Any:
        self._loading.append(divide(next(self.stream), *self._place))
        return self._loading[-1].keys

    @property
    def is_running(self) -> bool:
        """Whether the script may take further batches."""
        return not (self.is_left or self.has_ended)

    @property
    def has_trained(self) -> bool:
        """Whether any optimizer has made a backward pass or a step since the pass started."""
        return activity.total > self._activity_at_start

    @property
    def has_trained_inside(self) -> bool:
        """Whether any optimizer has done so before the latest batch."""
        return self.activity_at_batch[0] > self._activity_at_start

    @property
    def division(self) -> int:
        """A number that is equal for two batches if they need the same weights."""
        return 0 if self.latest is None or self.latest.is_equal else self.latest.total

    def take(self) -> None:
        """Counts the oldest part that is being loaded as yielded."""
        if not self._loading:
            return
        self.latest = self._loading.popleft()
        self.stream.position.yielded += 1
        self.activity_at_batch = activity.total, activity.weighted
        self.has_gradients = torch.is_grad_enabled()

    def is_exhausted(self) -> bool:
        """Returns whether the script has received the last batch."""
        return not self._loading and self.stream.is_exhausted()

    def position(self) -> Position:
        """Returns the position after the latest batch."""
        position = self.stream.position
        if self.latest is None:
            return position
        return replace(position, checksum=checksum_of(self.latest.batch))


class PartSampler:
    """The sampler that PyTorch's iterators read. It returns the current pass.

    Attributes:
        current: The pass that the loader is starting.
        opens_sampler: Whether each ``iter`` reaches the script's sampler, as in the original.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader
        self.current: Pass | None = None
        self.opens_sampler = True

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        assert self.current is not None
        if self.opens_sampler:
            self.current.stream.open_sampler()
        return self.current
