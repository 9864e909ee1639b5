"""This rank's parts of the batches of one pass."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from itertools import count, islice
from typing import Any

import torch
from torch.utils.data import DataLoader

from hora.core.ops import reset_count
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.loader.batch_stream import BatchStream, Position, checksum_of
from hora.torch.loader.prefetch_check import PrefetchCheck
from hora.torch.loader.training_counts import counts
from hora.torch.parts.part import Part, divide


class Pass:
    """An iterator over the keys of this rank's parts, which PyTorch's workers read ahead.

    The messages depend only on the number of batches that the script has taken. For that, the pass
    yields nothing before ``start``, and then all ranks read the stream equally far ahead. A rank's
    depth is the number of batches that its workers request in advance.

    Attributes:
        original: The script's loader.
        group: The ``reset_count`` of the ranks that divide the batches.
        has_ended: Whether the script has reached the end of the iterator.
        is_left: Whether the script has dropped its iterator, as after a ``break``.
        latest: The part that the script has received last.
        counts_at_batch: The ``TrainingCounts`` at that time.
        has_gradients: Whether autograd was enabled at that time.
        started_at: The time of the start, on a clock that counts the events of all passes.
        taken_at: The time of the latest batch.
        prefetch_check: The check of the script's use of the batches.
        zipped_check: That of another loader's pass whose batches share the backward passes.
    """

    def __init__(
        self, original: DataLoader[Any], stream: BatchStream, process_set: ProcessSet
    ) -> None:
        self.original = original
        self.stream = stream
        self.group = reset_count()
        self.has_ended = self.is_left = self.has_gradients = False
        self.counts_at_batch = counts.copy()
        self._training_at_start = counts.total
        self._place = rank_in_set(process_set)
        self.prefetch_check = PrefetchCheck(*self._place)
        self.zipped_check: PrefetchCheck | None = None
        self._has_started = False
        self.started_at = self.taken_at = next(_clock)
        self._depth = 0
        self._loading: deque[Part] = deque()  # read from the stream, and not yet taken
        self._unrequested: deque[Any] = deque()  # the keys of those that PyTorch has not requested
        self.latest: Part | None = None
        _passes[self] = None

    def __iter__(self) -> Pass:
        return self

    def __next__(self) -> Any:
        if self._has_started:
            self._read(1)
        else:
            self.stream.read_first()  # the original's sampler also draws at this point
            self._depth += 1
        if not self._unrequested:
            raise StopIteration
        return self._unrequested.popleft()

    def start(self) -> int:
        """Returns how many requests the workers must repeat. The first call is collective."""
        if self._has_started:
            return 0
        largest_depth = self.stream.start(self._depth)
        self._has_started = True
        self._read(largest_depth - self._depth)
        return self._depth

    def _read(self, batches: int) -> None:
        for batch in islice(self.stream, batches):
            self._loading.append(divide(batch, *self._place))
            self._unrequested.append(self._loading[-1].keys)

    @property
    def next_part(self) -> Part:
        """The oldest part that is being loaded."""
        return self._loading[0]

    def end(self) -> None:
        """Records that the script has asked for a batch after the last one."""
        self.has_ended = True
        self.prefetch_check.count_end()

    def leave(self) -> None:
        """Records that the script has dropped its iterator. It may run while Python exits."""
        self.is_left = self.prefetch_check.is_left = True

    @property
    def is_running(self) -> bool:
        """Whether the script may take further batches."""
        return not (self.is_left or self.has_ended)

    @property
    def has_trained(self) -> bool:
        """Whether any optimizer has made a backward pass or a step since the pass started."""
        return counts.total > self._training_at_start

    @property
    def has_trained_inside(self) -> bool:
        """Whether any optimizer has done so before the latest batch."""
        return self.counts_at_batch.total > self._training_at_start

    @property
    def weights_key(self) -> int:
        """The ``weights_key`` of the latest batch."""
        return 0 if self.latest is None else self.latest.weights_key

    def take(self) -> bool:
        """Counts the oldest part that is being loaded as yielded. Returns False without one."""
        if not self._loading:
            return False
        self.latest = self._loading.popleft()
        self.stream.position.yielded += 1
        self.counts_at_batch = counts.copy()
        self.has_gradients = torch.is_grad_enabled()
        self.taken_at = next(_clock)
        for other in _all_passes():  # zipped passes have both started before their batches
            is_peer = other is not self and other._place == self._place
            if is_peer and (not other.is_running or other.taken_at < self.started_at):
                other.prefetch_check.other = self.prefetch_check
        return True

    def is_exhausted(self) -> bool:
        """Returns whether the script has received the last batch."""
        return not self._loading and self.stream.is_exhausted()

    def position(self) -> Position:
        """Returns the position after the latest batch."""
        position = self.stream.position
        if self.latest is None:
            return position
        return replace(position, checksum=checksum_of(self.latest.batch))


_passes: weakref.WeakKeyDictionary[Pass, None] = weakref.WeakKeyDictionary()
_clock = count()  # orders the starts and the batches of all passes


def _all_passes() -> list[Pass]:
    references = _passes.keyrefs()  # a copy, because another thread may add one
    return [alive for each in references if (alive := each()) is not None]


def running_passes() -> list[Pass]:
    """Returns the passes of all loaders that have yielded a batch, and may yield further ones."""
    group = reset_count()
    return [x for x in _all_passes() if x.is_running and x.latest is not None and x.group == group]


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
