"""Decides which rows of a batch each rank gets, and in which pieces it runs them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch

from hora import _core
from hora.torch.divided.padding import Mask
from hora.torch.parts.part import Part, equal_sizes, part_of


class Piece(NamedTuple):
    """The rows for which a rank runs the function once."""

    first: int  # the index among the rank's rows
    size: int
    widths: tuple[int, ...] = ()  # for each mask, the positions that remain of its arguments


class Division(NamedTuple):
    """The division of one batch. The keys of its part are the indices of this rank's rows.

    A rank without rows repeats a row, and its results do not count.
    """

    part: Part
    sizes: list[int]  # the number of rows of each rank
    pieces: list[Piece]  # of this rank
    order: list[int] | None = None  # the rows of all ranks, unless they are in the batch's order

    @property
    def load(self) -> float:
        """The cost of this rank's pieces."""
        if not self.pieces[0].widths:
            return len(self.part.keys)
        return sum(_core.piece_cost(each.size, each.widths[0]) for each in self.pieces)

    def select(self, whole: Any, dim: int) -> Any:
        """Returns a copy of this rank's rows of a tensor, an array or a list."""
        keys = self.part.keys
        if isinstance(whole, torch.Tensor):
            rows = self.view(whole, dim)
            return rows.clone() if isinstance(keys, range) else rows
        if isinstance(whole, numpy.ndarray):
            return whole.take(keys, dim)
        return [whole[each] for each in keys]

    def view(self, whole: torch.Tensor, dim: int) -> torch.Tensor:
        """Returns this rank's rows of a tensor, without a copy if they are contiguous."""
        keys = self.part.keys
        if isinstance(keys, range) and not whole.is_sparse:
            return whole.narrow(dim, keys.start, len(keys))
        return whole.index_select(dim, _indices(keys, whole.device))

    def in_batch_order(self, rows: Any) -> Any:
        """Reorders the first dimension of the rows of all ranks, or a list of them."""
        if self.order is None:
            return rows
        places = numpy.argsort(self.order)
        if isinstance(rows, torch.Tensor):
            return rows.index_select(0, _indices(places, rows.device))
        return rows[places] if isinstance(rows, numpy.ndarray) else [rows[x] for x in places]


def divide_by_count(total: int, rank: int, ranks: int, shares: Sequence[float] | None) -> Division:
    """Returns contiguous parts, whose sizes are proportional to the shares, or else equal."""
    sizes = equal_sizes(total, ranks) if shares is None else _proportional(total, shares)
    part = part_of(range(total), sizes, rank)
    return Division(part, sizes, [Piece(0, len(part.keys))])


def divide_by_length(
    masks: Sequence[Mask],
    rank: int,
    shares: Sequence[float],
    pieces: int | None,
    *,
    may_split: bool,
) -> Division:
    """Returns parts of proportional cost, each with at most ``pieces`` pieces of similar lengths.

    With ``may_split``, the only rank of a job gets two pieces if it has padding to remove.
    """
    (mask,) = masks
    lengths, width = mask.lengths, mask.width
    order, runs = _core.divide_by_cost(lengths, shares, pieces)
    ends = list(itertools.accumulate(size for _, size in runs))
    sorted_lengths = [lengths[each] for each in order]
    widths = [max(1, *sorted_lengths[y - x : y]) for (_, x), y in zip(runs, ends, strict=True)]
    if len(set(widths)) == 1 and widths[0] < width:
        # A result with one value per position is evident only if two pieces differ in width.
        if len(runs) == 1 and len(order) > 1 and may_split:
            runs, widths = [(runs[0][0], 1), (runs[0][0], len(order) - 1)], widths * 2
        widths[0] = widths[0] + 1 if len(runs) > 1 else width
    sizes = [0] * len(shares)
    own = []
    for (owner, size), piece_width in zip(runs, widths, strict=True):
        if owner == rank:
            own.append(Piece(sizes[rank], size, (piece_width,)))
        sizes[owner] += size
    own = own or [Piece(0, 1, (widths[0],))]
    if order == list(range(len(order))):
        return Division(part_of(range(len(order)), sizes, rank), sizes, own)
    part = part_of(order, sizes, rank)
    return Division(part._replace(batch=range(len(order)), positions=part.keys), sizes, own, order)


def _proportional(total: int, shares: Sequence[float]) -> list[int]:
    """Gives each further row to the rank whose size, divided by its share, then is the least."""
    factor = total / sum(shares)
    sizes = [int(each * factor) for each in shares]
    ranks = sorted(range(len(shares)), key=lambda rank: (sizes[rank] + 1) / shares[rank])
    for rank in ranks[: total - sum(sizes)]:
        sizes[rank] += 1
    return sizes


def _indices(keys: Any, device: torch.device) -> torch.Tensor:
    indices = torch.from_numpy(numpy.asarray(keys, numpy.int64))
    return indices.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else indices
