"""The division of rows with several masks."""

from __future__ import annotations

import itertools
import random

import pytest
from hora import _core
from hora.torch.divided.balancing.costs import divide_by_cost, piece_cost


def random_lengths(draw, rows, masks=2):
    return [[int(draw.lognormvariate(3.5, 0.8)) for _ in range(rows)] for _ in range(masks)]


def cost_of(lengths, rows):
    widths = [max(each[row] for row in rows) for each in lengths]
    return piece_cost(len(rows), widths, [1] * len(lengths))


def parts_of(lengths, shares, pieces):
    """Returns the rows of each piece of each rank."""
    order, runs = divide_by_cost(lengths, [1] * len(lengths), shares, pieces)
    assert sorted(order) == list(range(len(lengths[0])))
    assert [rank for rank, _ in runs] == sorted(rank for rank, _ in runs)
    rows, parts = iter(order), [[] for _ in shares]
    for rank, size in runs:
        parts[rank].append(list(itertools.islice(rows, size)))
    return parts


def loads_of(lengths, shares, pieces):
    pairs = zip(parts_of(lengths, shares, pieces), shares, strict=True)
    return [sum(cost_of(lengths, piece) for piece in part) / share for part, share in pairs]


def test_cost_is_the_sum_over_the_masks_in_positions_of_the_model():
    assert piece_cost(3, [641, 7], [320, 1]) == _core.piece_cost(3, 3) + _core.piece_cost(3, 7)


def test_every_row_is_in_one_piece_and_the_largest_shares_get_rows():
    for seed in range(200):
        draw = random.Random(seed)
        rows, ranks, pieces = draw.randint(1, 40), draw.randint(1, 12), draw.choice([None, 1, 3])
        shares = [draw.choice([1, draw.uniform(0.01, 9)]) for _ in range(ranks)]
        parts = parts_of(random_lengths(draw, rows, draw.randint(2, 4)), shares, pieces)
        assert all(all(part) and len(part) <= (pieces or rows) for part in parts), seed
        used = [share for share, part in zip(shares, parts, strict=True) if part]
        assert sorted(used) == sorted(shares)[-rows:], seed


def test_equal_rows_keep_their_order_and_follow_the_shares():
    lengths = [[50] * 12, [20] * 12]
    assert parts_of(lengths, [1] * 3, None) == [[[0, 1, 2, 3]], [[4, 5, 6, 7]], [[8, 9, 10, 11]]]
    assert [len(piece) for (piece,) in parts_of([[500] * 12] * 2, [1, 3], 1)] == [3, 9]


def test_rows_that_are_long_in_different_masks_get_different_pieces():
    lengths = [[300, 5] * 4, [5, 300] * 4]  # all rows have the same sum
    assert sorted(parts_of(lengths, [1], None)[0]) == [[0, 2, 4, 6], [1, 3, 5, 7]]
    assert sorted(parts_of(lengths, [1, 1], 1)) == [[[0, 2, 4, 6]], [[1, 3, 5, 7]]]


def test_two_pieces_are_close_to_the_best_of_all_divisions():
    found = best = 0
    for seed in range(20):
        lengths, rows = random_lengths(random.Random(seed), 9), set(range(9))
        subsets = (set(x) for size in range(1, 5) for x in itertools.combinations(rows, size))
        best += min(max(cost_of(lengths, x), cost_of(lengths, rows - x)) for x in subsets)
        found += max(loads_of(lengths, [1, 1], 1))
    assert found < 1.03 * best


@pytest.mark.parametrize(
    ("ranks", "pieces", "limit"), [(2, None, 1.4), (8, None, 1.3), (8, 1, 2.0), (1000, 1, 1.3)]
)
def test_slowest_rank_is_close_to_a_division_without_padding(ranks, pieces, limit):
    lengths = random_lengths(random.Random(0), 64 * ranks)
    real = sum(_core.piece_cost(1, x) - _core.piece_cost(0, 0) for x in itertools.chain(*lengths))
    assert max(loads_of(lengths, [1] * ranks, pieces)) < limit * real / ranks
