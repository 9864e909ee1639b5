"""Decides which rows of a batch each rank gets, and in which pieces it runs them."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy
import torch

from hora.torch.divided.balancing.costs import divide_blocks, divide_by_cost, piece_cost
from hora.torch.divided.balancing.padding import Mask
from hora.torch.parts.part import Part, equal_sizes, part_of

# On a GPU, a mask has at most this many widths, and an equal part has this many blocks of rows.
_WIDTHS = 8
_BLOCKS_PER_RANK = 4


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
    strides: Sequence[int] = ()  # of the masks

    @property
    def load(self) -> float:
        """The cost of this rank's pieces."""
        if not self.pieces[0].widths:
            return len(self.part.keys)
        return sum(piece_cost(each.size, each.widths, self.strides) for each in self.pieces)

    def select(self, whole: Any, dim: int) -> Any:
        """Returns a copy of this rank's rows of a tensor, an array or a list."""
        keys = self.part.keys
        if isinstance(whole, torch.Tensor):
            rows = self.view(whole, dim)
            return rows.clone() if isinstance(keys, range) else rows
        if isinstance(whole, numpy.ndarray):
            if whole.flags.c_contiguous:
                return whole.take(keys, dim)
            # take() would first copy the whole array.
            selected = numpy.moveaxis(whole, dim, 0)[numpy.asarray(keys, numpy.int64)]
            return numpy.moveaxis(selected, 0, dim)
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
    masks: Sequence[Mask], rank: int, shares: Sequence[float], pieces: int | None
) -> Division:
    """Returns parts of proportional cost, each with at most ``pieces`` pieces of similar lengths.

    Unless ``pieces`` is 1, the only rank of a job gets two pieces if it has padding to remove.
    """
    strides = [each.stride for each in masks]
    order, runs = divide_by_cost([each.lengths for each in masks], strides, shares, pieces)
    all_pieces = _with_widths(masks, [1] * len(masks), order, runs, may_split=pieces != 1)
    return _own_division(order, all_pieces, rank, len(shares), strides)


def divide_into_few_shapes(
    masks: Sequence[Mask], rank: int, shares: Sequence[float], pieces: int
) -> Division:
    """Returns a division like ``divide_by_length``, whose pieces have few shapes over all batches.

    On a GPU, a new shape may take a second, in which cuDNN builds a plan for attention or selects a
    convolution. The division is that by count, with all padding, unless another one costs less.
    """
    total, strides = len(masks[0].lengths), [each.stride for each in masks]
    sizes = _proportional(total, shares)
    widths = tuple(each.width for each in masks)
    order = list(range(total))
    best = [_RankPiece(owner, size, widths) for owner, size in enumerate(sizes) if size]
    units = [max(1, (1 << (each - 1).bit_length()) // _WIDTHS) for each in widths]
    if any(_round_up(min(x.lengths), unit) < x.width for x, unit in zip(masks, units, strict=True)):
        rounded = [
            mask._replace(lengths=[min(_round_up(x, unit), mask.width) for x in mask.lengths])
            for mask, unit in zip(masks, units, strict=True)
        ]
        block = max(1, total // (_BLOCKS_PER_RANK * len(shares)))
        by_length, runs = divide_blocks(
            [x.lengths for x in rounded], strides, shares, pieces, block
        )
        trimmed = _with_widths(rounded, units, by_length, runs, may_split=pieces != 1)
        if _largest_load(trimmed, strides, shares) < _largest_load(best, strides, shares):
            order, best = by_length, trimmed
    return _own_division(order, best, rank, len(shares), strides)


class _RankPiece(NamedTuple):
    """A piece of any rank."""

    rank: int
    size: int
    widths: tuple[int, ...]


def _with_widths(
    masks: Sequence[Mask],
    units: Sequence[int],
    order: Sequence[int],
    runs: Sequence[tuple[int, int]],
    *,
    may_split: bool,
) -> list[_RankPiece]:
    """Returns the pieces for a result of ``divide_by_cost``, with a unit of width for each mask."""
    widths = [_widths(x, unit, order, runs) for x, unit in zip(masks, units, strict=True)]
    if may_split and len(runs) == 1 < len(order) and any(map(_hides_padding, masks, widths)):
        runs, widths = [(runs[0][0], 1), (runs[0][0], len(order) - 1)], [x * 2 for x in widths]
    for mask, unit, each in zip(masks, units, widths, strict=True):
        if _hides_padding(mask, each):
            wider = _round_up(min(each) + mask.stride, unit) if len(runs) > 1 else mask.width
            each[each.index(max(each))] = min(wider, mask.width)
    return [_RankPiece(*run, x) for run, x in zip(runs, zip(*widths, strict=True), strict=True)]


def _own_division(
    order: list[int], pieces: Sequence[_RankPiece], rank: int, ranks: int, strides: Sequence[int]
) -> Division:
    sizes = [0] * ranks
    own = []
    for owner, size, widths in pieces:
        if owner == rank:
            own.append(Piece(sizes[rank], size, widths))
        sizes[owner] += size
    own = own or [Piece(0, 1, pieces[0].widths)]
    if len(pieces) == 1 == ranks or order == list(range(len(order))):
        return Division(part_of(range(len(order)), sizes, rank), sizes, own, None, strides)
    part = part_of(order, sizes, rank)
    part = part._replace(batch=range(len(order)), positions=part.keys)
    return Division(part, sizes, own, order, strides)


def _largest_load(
    pieces: Sequence[_RankPiece], strides: Sequence[int], shares: Sequence[float]
) -> float:
    costs = [0.0] * len(shares)
    for rank, size, widths in pieces:
        costs[rank] += piece_cost(size, widths, strides)
    return max(cost / share for cost, share in zip(costs, shares, strict=True))


def _widths(
    mask: Mask, unit: int, order: Sequence[int], runs: Sequence[tuple[int, int]]
) -> list[int]:
    """Returns each piece's width. Two positions remain, because a model may drop one."""
    least = min(_round_up(2 * mask.stride, unit), mask.width)
    lengths = map(mask.lengths.__getitem__, order)
    return [max(least, *itertools.islice(lengths, size)) for _, size in runs]


def _round_up(number: int, unit: int) -> int:
    return -(-number // unit) * unit


def _hides_padding(mask: Mask, widths: Sequence[int]) -> bool:
    """Returns whether a result per position would have one shape, but not that of one process."""
    return max(widths) < min(mask.width, min(widths) + mask.stride)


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
