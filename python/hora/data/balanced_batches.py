"""Splits fixed-size global batches between the ranks in proportion to their speed."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from statistics import median
from time import perf_counter
from typing import TypeVar

from torch.utils.data import Sampler

from hora import runtime
from hora._internal.stopwatch import stopwatch
from hora.core.ops import reset_count
from hora.data.sampler import DistributedSampler
from hora.frameworks.objects import allgather_object

_REBALANCE_INTERVAL = 20  # steps
_MEASURED_STEPS = 5  # steps, at the start of each interval

_Batch = TypeVar("_Batch")


@dataclass
class _Pass:
    """The state of one iterator, so that peeking at a batch does not affect other iterators."""

    next_speeds: tuple[int, Sequence[float]]  # (first batch that they apply to, speed by rank)
    sizes: deque[int]  # sizes of the local batches not yet passed to the training loop


class BalancedBatches(Sampler[list[int]]):
    """A batch sampler that yields this rank's part of each global batch, sized by its speed.

    The ranks periodically exchange their throughput in samples per second, excluding time spent
    waiting for other ranks. Only the iterator may be used outside the main thread.

    Args:
        order: Yields the samples of an epoch for all ranks together.
        batch_size: Average number of samples per rank.
        drop_last: Drop the last global batch if it is incomplete.
        ahead: Maximum number of batches that the loader prefetches.
    """

    _found: tuple[int, Sequence[float]] = 0, ()  # (reset count when measured, speed by rank)

    def __init__(
        self, order: DistributedSampler, batch_size: int, drop_last: bool, ahead: int
    ) -> None:
        self._order = order
        self._batch_size = batch_size
        self._drop_last = drop_last
        self._ahead = ahead

    @property
    def batch_size(self) -> int:
        """The average number of samples per rank."""
        return self._batch_size

    @batch_size.setter
    def batch_size(self, batch_size: int) -> None:
        self._batch_size = batch_size

    @property
    def global_size(self) -> int:
        """The number of samples per step over all ranks."""
        return self._batch_size * runtime.size()

    def __len__(self) -> int:
        full, remainder = divmod(len(self._order), self.global_size)
        return full + (remainder > 0 and not self._drop_last)

    def __iter__(self) -> Iterator[list[int]]:
        group, speeds = self._found
        if group != reset_count() or len(speeds) != runtime.size():  # the group has changed
            speeds = [1.0] * runtime.size()
        self._pass = _Pass((0, speeds), deque())
        return self._local_batches(self._pass)

    def _local_batches(self, state: _Pass) -> Iterator[list[int]]:
        indices = list(self._order)
        size, rank = runtime.size(), runtime.rank()
        for step in range(len(self)):
            first_step, pending_speeds = state.next_speeds
            if step >= first_step:
                speeds = pending_speeds
            batch = indices[step * self.global_size : (step + 1) * self.global_size]
            # Pad the batch, because a rank without samples could not take part in the step.
            batch += (indices * size)[: size - len(batch)] if len(batch) < size else []
            ends = list(accumulate(split_proportionally(len(batch), speeds), initial=0))
            local = batch[ends[rank] : ends[rank + 1]]
            state.sizes.append(len(local))
            yield local

    def measured(self, batches: Iterator[_Batch]) -> Iterator[_Batch]:
        """Yields ``batches``, measuring this rank's speed and exchanging it with the others."""
        state = self._pass
        exchange_phase = min(_MEASURED_STEPS, len(self)) - 1
        speeds: list[float] = []
        step_start = perf_counter()
        try:
            for step, batch in enumerate(batches):
                phase = step % _REBALANCE_INTERVAL
                stopwatch.is_running = phase < _MEASURED_STEPS
                stopwatch.waited_s = 0.0
                yield batch
                now = perf_counter()
                compute_s, step_start = now - step_start - stopwatch.waited_s, now
                size = state.sizes.popleft()
                if phase < _MEASURED_STEPS:
                    speeds.append(size / max(compute_s, 1e-9))
                if phase == exchange_phase:
                    # Skip the exchange until the previous speeds have taken effect on all ranks.
                    if step + 1 >= state.next_speeds[0]:
                        self._exchange_speeds(state, step + 1, median(speeds))
                    speeds = []
                    step_start = perf_counter()
        finally:
            stopwatch.is_running = False

    def _exchange_speeds(self, state: _Pass, done: int, speed: float) -> None:
        """Exchanges speeds after step ``done``. New sizes start after the prefetched batches."""
        gathered = allgather_object((speed, self._ahead), name="hora.data.speeds")
        speeds, ahead = zip(*gathered, strict=True)
        self._found = reset_count(), speeds
        state.next_speeds = done + max(ahead), speeds


def split_proportionally(count: int, speeds: Sequence[float]) -> list[int]:
    """Splits ``count`` samples in proportion to ``speeds``, with at least one for each rank."""
    beyond_one = [max(0.0, count * speed / sum(speeds) - 1) for speed in speeds]
    parts = list(accumulate(beyond_one, initial=0.0))
    remainder = count - len(speeds)
    ends = [int(remainder * part / (parts[-1] or 1) + 0.5) for part in parts]
    return [1 + end - begin for begin, end in pairwise(ends)]
