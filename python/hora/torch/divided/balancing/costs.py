"""The cost of padded rows, and their division by that cost, for any number of masks.

The cost of a piece is the sum of its costs for each mask. The rows of one mask have an order, in
which ``_core`` finds the best division. Those of several masks have none, so this module bisects
them recursively, each time by the length in one mask or by the sum of their costs.

All ranks must reach the same division. All costs are therefore integers, and the estimates use only
elementwise operations that IEEE 754 defines exactly.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from hora import _core

# With more ranks, a part has few pieces, and an estimate of their cost is sufficient.
_MAX_REFINED_RANKS = 8
# In T5 and BART, a further piece costs more than _core assumes for two separate encoders.
_FIXED_COST_FACTOR = 1.25
_REFINEMENTS = 4  # the most cuts of one order whose pieces are computed

_Rows = NDArray[np.intp]  # indices in the batch
_Costs = NDArray[np.float64]


def piece_cost(rows: int, widths: Sequence[int], strides: Sequence[int]) -> float:
    """Returns the cost of a piece, given its width and the stride for each mask."""
    return sum(_core.piece_cost(rows, -(-x // y)) for x, y in zip(widths, strides, strict=True))


def divide_by_cost(
    lengths: Sequence[list[int]],
    strides: Sequence[int],
    shares: Sequence[float],
    pieces: int | None,
) -> tuple[list[int], list[tuple[int, int]]]:
    """Returns the rows in the order of their pieces, and each piece's rank and number of rows.

    ``lengths`` has one list for each mask. The pieces are ordered by rank, and a rank has at most
    ``pieces``. Every rank gets a row, or else the largest shares get one each.
    """
    positions = [
        each if stride == 1 else [-(-length // stride) for length in each]
        for each, stride in zip(lengths, strides, strict=True)
    ]
    if len(positions) == 1:
        return _core.divide_by_cost(positions[0], shares, pieces)
    total = len(positions[0])
    ranks = sorted(range(len(shares)), key=lambda rank: -shares[rank])[:total]
    bisection = _Bisection(positions, pieces, is_refined=len(ranks) <= _MAX_REFINED_RANKS)
    parts = bisection.divide(np.arange(total), [shares[each] for each in ranks])
    by_rank = sorted(zip(ranks, parts, strict=True), key=lambda each: each[0])
    order = np.concatenate([piece for _, part in by_rank for piece in part])
    return order.tolist(), [(rank, len(piece)) for rank, part in by_rank for piece in part]


def divide_blocks(
    lengths: Sequence[list[int]],
    strides: Sequence[int],
    shares: Sequence[float],
    pieces: int | None,
    block_size: int,
) -> tuple[list[int], list[tuple[int, int]]]:
    """Returns the result of ``divide_by_cost``, but keeps blocks of similar rows together."""
    table = np.array(lengths, np.int64)
    rows = (-(table // np.array(strides)[:, None]).sum(0)).argsort(kind="stable")
    starts = range(0, len(rows), block_size)
    longest = np.maximum.reduceat(table[:, rows], starts, axis=1)
    order, runs = divide_by_cost(longest.tolist(), strides, shares, pieces)
    blocks = [rows[starts[each] : starts[each] + block_size] for each in order]
    sizes = map(len, blocks)
    runs = [(rank, sum(itertools.islice(sizes, count))) for rank, count in runs]
    return np.concatenate(blocks).tolist(), runs


class _Side(NamedTuple):
    """The costs on one side of each cut. Element ``[i, j]`` is for that after ``orders[i, j]``."""

    padded: _Costs  # of the rows in one piece, without its fixed cost
    real: _Costs  # of the rows without any padding


class _Cuts(NamedTuple):
    """All cuts of some rows in two."""

    orders: _Rows  # descending by each mask, and by the sum
    first: _Side
    second: _Side

    def at(self, order: int, index: int) -> tuple[_Rows, _Rows]:
        """Returns the rows on both sides of a cut."""
        return self.orders[order, : index + 1], self.orders[order, index + 1 :]

    def least(self, costs: _Costs) -> tuple[_Rows, _Rows]:
        """Returns the rows on both sides of the first cut with the least cost."""
        return self.at(*divmod(int(costs.argmin()), costs.shape[1]))


class _Bisection:
    """Divides the rows of one batch with several masks."""

    def __init__(
        self, lengths: Sequence[list[int]], pieces: int | None, *, is_refined: bool
    ) -> None:
        fixed = _core.piece_cost(0, 0)
        distinct, indices = np.unique(np.ravel(lengths), return_inverse=True)
        costs = np.array([_core.piece_cost(1, each) - fixed for each in distinct.tolist()])
        self._by_mask: _Costs = costs[indices].reshape(len(lengths), -1)
        self._sums: _Costs = self._by_mask.sum(0)
        self._keys = -np.vstack([self._sums, self._by_mask])
        self._fixed = _FIXED_COST_FACTOR * fixed * len(lengths)
        self._max_pieces = pieces or math.inf
        self._is_refined = is_refined and pieces != 1

    def divide(self, rows: _Rows, shares: Sequence[float]) -> list[list[_Rows]]:
        """Returns the pieces for each share. There are at least as many rows as shares."""
        if len(shares) == 1:
            return [self._pieces(rows)]
        first, second = shares[: len(shares) // 2], shares[len(shares) // 2 :]
        cuts = self._cuts(rows)
        loads = np.maximum(self._estimate(cuts.first, first), self._estimate(cuts.second, second))
        loads[:, : len(first) - 1] = loads[:, len(rows) - len(second) :] = math.inf
        if len(shares) == 2 and self._is_refined:
            starts = enumerate(loads.argmin(1).tolist())
            trials = (x for start in starts for x in self._trials(cuts, *start, shares))
            return min(trials, key=lambda trial: trial[0])[1]
        before, after = cuts.least(loads)
        return self.divide(before, first) + self.divide(after, second)

    def _cuts(self, rows: _Rows) -> _Cuts:
        orders = rows[self._keys[:, rows].argsort(kind="stable")]
        costs, sizes = self._by_mask[:, orders], np.arange(1, len(rows))
        first = np.maximum.accumulate(costs[..., :-1], 2).sum(0) * sizes
        second = np.maximum.accumulate(costs[..., :0:-1], 2).sum(0) * sizes
        real = self._sums[orders].cumsum(1)
        before = real[:, :-1]
        return _Cuts(orders, _Side(first, before), _Side(second[:, ::-1], real[:, -1:] - before))

    def _estimate(self, side: _Side, shares: Sequence[float]) -> _Costs:
        """Returns the cost per share, assuming that n pieces keep 1/n of the padding."""
        padding = side.padded - side.real
        best = np.maximum(np.sqrt(padding / self._fixed), len(shares))
        pieces = np.minimum(best, len(shares) * self._max_pieces)
        loads: _Costs = (side.real + pieces * self._fixed + padding / pieces) / math.fsum(shares)
        return loads

    def _trials(
        self, cuts: _Cuts, order: int, index: int, shares: Sequence[float]
    ) -> Iterator[tuple[float, list[list[_Rows]]]]:
        """Moves the cut between two ranks toward equal loads. Yields the larger load and parts."""
        rows, tried = cuts.orders[order], set[int]()
        while index not in tried and len(tried) < _REFINEMENTS:
            tried.add(index)
            parts = list(map(self._pieces, cuts.at(order, index)))
            first, second = (
                sum(map(self._cost, x)) / y for x, y in zip(parts, shares, strict=True)
            )
            yield max(first, second), parts
            per_row = float(self._sums[rows[index]]) * (1 / shares[0] + 1 / shares[1])
            step = max(1, int(abs(first - second) / per_row))
            index = max(index - step, 0) if first > second else min(index + step, len(rows) - 2)

    def _pieces(self, rows: _Rows) -> list[_Rows]:
        """Cuts the rows of one rank while that lowers their cost, with the largest gain first."""
        if self._max_pieces == 1:
            return [rows]
        heap = [self._best_cut(rows)]
        while len(heap) < self._max_pieces and heap[0][0] < 0:
            for each in heapq.heappop(heap)[3]:
                heapq.heappush(heap, self._best_cut(each))
        return sorted((each[2] for each in heap), key=lambda piece: -self._cost(piece) / len(piece))

    def _best_cut(self, rows: _Rows) -> tuple[float, int, _Rows, Sequence[_Rows]]:
        """Returns the change of the cost, a number that breaks ties, the rows, and both sides."""
        cost = self._cost(rows)
        if cost - self._sums[rows].sum() <= 2 * self._fixed:  # a piece costs more than the padding
            return 0.0, int(rows[0]), rows, ()
        cuts = self._cuts(rows)
        costs = cuts.first.padded + cuts.second.padded
        return 2 * self._fixed + float(costs.min()) - cost, int(rows[0]), rows, cuts.least(costs)

    def _cost(self, piece: _Rows) -> float:
        return self._fixed + len(piece) * float(self._by_mask[:, piece].max(1).sum())
