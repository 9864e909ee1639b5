"""The binding of the division by cost. tests/cpp/division compares it with brute force."""

from __future__ import annotations

import pytest
from hora import _core
from hora.errors import UsageError

pytestmark = pytest.mark.torch_independent


def test_division_lists_the_rows_by_rank_and_piece():
    lengths = [10, 300, 0, 100, 12, 100, 9, 11]
    assert _core.divide_by_cost(lengths, (1, 1), None) == (
        [1, 3, 5, 4, 7, 0, 6, 2],
        [(0, 1), (1, 2), (1, 5)],
    )
    assert _core.divide_by_cost(lengths, (1, 1), pieces=1)[1] == [(0, 2), (1, 6)]


def test_cost_has_a_fixed_amount_and_grows_faster_than_the_length():
    assert _core.piece_cost(2, 100) < 2 * _core.piece_cost(1, 100)
    assert _core.piece_cost(1, 200) > _core.piece_cost(2, 100)


def test_invalid_share_raises():
    with pytest.raises(UsageError, match="the share of rank 1 is -1"):
        _core.divide_by_cost([1, 2], [1, -1], None)
