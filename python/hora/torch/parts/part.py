"""The division of a batch into one part per rank."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch


class Part(NamedTuple):
    """This rank's part of a batch."""

    batch: Any  # the keys of all ranks
    keys: Any  # those of this rank
    size: int  # 0 if the rank only repeats a sample
    total: int  # the number of samples of all ranks
    is_equal: bool  # all ranks have parts of the same size
    positions: Sequence[int]  # of ``keys`` in ``batch``

    @property
    def weights_key(self) -> int:
        """A number that is equal for two batches if they need the same rank weights."""
        return 0 if self.is_equal else self.total


NO_PART = Part((), (), 0, 0, is_equal=True, positions=())


def equal_sizes(total: int, ranks: int) -> list[int]:
    """Returns the size of each rank's part. The first ranks get the remainder."""
    size, remainder = divmod(total, ranks)
    return [size + 1] * remainder + [size] * (ranks - remainder)


def divide(batch: Any, rank: int, ranks: int) -> Part:
    """Returns a rank's contiguous part. A key that is not a sequence counts as one sample."""
    is_array = isinstance(batch, (torch.Tensor, numpy.ndarray)) and batch.ndim > 0
    if not (is_array or isinstance(batch, list)):
        return Part(batch, batch, int(rank == 0), 1, ranks == 1, range(1))
    return part_of(batch, equal_sizes(len(batch), ranks), rank)


def part_of(batch: Any, sizes: list[int], rank: int) -> Part:
    """Returns a rank's contiguous part, given all sizes. A rank without keys repeats the first."""
    first, size = sum(sizes[:rank]), sizes[rank]
    rows = slice(first, first + size) if size else slice(1)
    is_equal = sizes.count(size) == len(sizes)
    return Part(batch, batch[rows], size, len(batch), is_equal, range(len(batch))[rows])
