"""Global batches of one size, of which fast ranks take more than slow ones."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import median
from time import perf_counter
from typing import TypeVar

import torch
from torch.utils.data import Sampler

from hora import runtime
from hora._internal.stopwatch import stopwatch
from hora.data.sampler import DistributedSampler
from hora.ops import SequenceCounter
from hora.torch.operations.gather_scatter import allgather

__all__ = ["BalancedBatches", "split_proportionally"]

_COMPARED_EVERY = 20  # steps
_MEASURED = 5  # the first ones of these

_Batch = TypeVar("_Batch")
_groups = SequenceCounter()  # its `reset_count` tells one group of ranks from the next


@dataclass
class _Pass:
    """Each has its own: a look at a first batch leaves the others alone."""

    next_speeds: tuple[int, Sequence[float]]  # from which batch on, and those of the ranks
    sizes: deque[int]  # of the parts that were not handed out yet


class BalancedBatches(Sampler[list[int]]):
    """Yields this rank's part of each global batch; ``measured`` finds out how large it should be.

    The ranks compare now and then how many samples each manages in a second of its own, without
    those in which it waits for others. Main thread, but for the iterator.

    Args:
        order: the samples of an epoch, for all ranks together.
        batch_size: how many of them a rank takes on average.
        drop_last: leave out what does not fill a global batch.
        ahead: how many batches may have been asked for and not been handed out yet.
    """

    _found: tuple[int, Sequence[float]] = 0, ()  # in which group, and the speeds of its ranks

    def __init__(
        self, order: DistributedSampler, batch_size: int, drop_last: bool, ahead: int
    ) -> None:
        self._order = order
        self._batch_size = batch_size
        self._drop_last = drop_last
        self._ahead = ahead

    @property
    def global_size(self) -> int:
        """How many samples all ranks take in a step."""
        return self._batch_size * runtime.size()

    def __len__(self) -> int:
        full, more = divmod(len(self._order), self.global_size)
        return full + (more > 0 and not self._drop_last)

    def __iter__(self) -> Iterator[list[int]]:
        group, speeds = self._found
        if group != _groups.reset_count or len(speeds) != runtime.size():  # these are other ranks
            speeds = [1.0] * runtime.size()
        self._pass = _Pass((0, speeds), deque())
        return self._parts(self._pass)

    def _parts(self, this: _Pass) -> Iterator[list[int]]:
        deck = list(self._order)
        size, rank = runtime.size(), runtime.rank()
        for number in range(len(self)):
            first_step, known = this.next_speeds
            if number >= first_step:
                speeds = known
            batch = deck[number * self.global_size : (number + 1) * self.global_size]
            # A rank without samples could not take part in the step.
            batch += (deck * size)[: size - len(batch)] if len(batch) < size else []
            ends = list(accumulate(split_proportionally(len(batch), speeds), initial=0))
            mine = batch[ends[rank] : ends[rank + 1]]
            this.sizes.append(len(mine))
            yield mine

    def measured(self, batches: Iterator[_Batch]) -> Iterator[_Batch]:
        """The same batches, while this rank's speed is measured and compared with the others'."""
        this = self._pass
        compares_at = min(_MEASURED, len(self)) - 1
        speeds: list[float] = []
        asked = perf_counter()
        try:
            for number, batch in enumerate(batches):
                place = number % _COMPARED_EVERY
                stopwatch.is_running = place < _MEASURED
                stopwatch.waited_s = 0.0
                yield batch
                now = perf_counter()
                own_s, asked = now - asked - stopwatch.waited_s, now
                size = this.sizes.popleft()
                if place < _MEASURED:
                    speeds.append(size / max(own_s, 1e-9))
                if place == compares_at:
                    # Not before all ranks go by what they have found out last.
                    if number + 1 >= this.next_speeds[0]:
                        self._compare(this, number + 1, median(speeds))
                    speeds = []
                    asked = perf_counter()
        finally:
            stopwatch.is_running = False

    def _compare(self, this: _Pass, done: int, speed: float) -> None:
        """Agrees with the other ranks, which have all ``done`` as many steps."""
        mine = torch.tensor([[speed, self._ahead]], dtype=torch.float64, device="cpu")
        speeds, ahead = allgather(mine, name="hora.data.speeds").T.tolist()
        self._found = _groups.reset_count, speeds
        this.next_speeds = done + int(max(ahead)), speeds


def split_proportionally(count: int, speeds: Sequence[float]) -> list[int]:
    """Shares out ``count`` samples, at least one to each."""
    beyond_one = [max(0.0, count * speed / sum(speeds) - 1) for speed in speeds]
    parts = list(accumulate(beyond_one, initial=0.0))
    more = count - len(speeds)
    ends = [int(more * part / (parts[-1] or 1) + 0.5) for part in parts]
    return [1 + end - begin for begin, end in pairwise(ends)]
