"""The encoding of an optimizer's votes, and the decision that follows from them."""

from __future__ import annotations

from itertools import product

import pytest
from hora.torch.optimizer.reducer.votes import (
    Decision,
    ParameterVote,
    Place,
    Vote,
    decide,
    decode,
    encode,
)

DUE = Vote(is_due=True)
STALE = DUE._replace(is_stale=True)
INVALID = DUE._replace(is_invalid=True)


def unchanged(checksum, **fields):
    return Vote(is_unchanged=True, is_kept=True, **fields).with_checksum(checksum)


def modified(checksum, **fields):
    return Vote(is_changed=True, is_kept=True, **fields).with_checksum(checksum)


def replaced(checksum):
    return Vote(is_changed=True).with_checksum(checksum)


def bitwise_or(first, second):
    return bytes(a | b for a, b in zip(first, second, strict=True))


def combined(first, second):
    return decode(bitwise_or(encode(first), encode(second)))


def test_every_vote_survives_its_encoding():
    for place, *flags in product(Place, *[[False, True]] * (len(Vote._fields) - 3)):
        vote = Vote(place, *flags).with_checksum(0x1_8765_4321)
        assert decode(encode(vote)) == vote


def test_earliest_place_wins():
    for first, second in product(Place, Place):
        assert combined(Vote(first), Vote(second)).place == min(first, second)


def test_each_bit_of_a_checksum_counts():
    assert all(combined(unchanged(0), unchanged(1 << bit)).checksums_differ for bit in range(32))


@pytest.mark.parametrize(
    ("first", "second", "for_average", "for_sum"),
    [
        (DUE, DUE, "REDUCE", "REDUCE"),
        (DUE, modified(1), "REDUCE", "REDUCE"),
        (DUE, DUE._replace(is_kept=True, is_irregular=True), "REDUCE", "REDUCE"),
        (DUE, STALE, "REPEAT", "REPEAT"),
        (unchanged(1), STALE, "REPEAT", "REPEAT"),
        (STALE, INVALID, "RAISE_INVALID", "RAISE_INVALID"),
        (unchanged(1), unchanged(1), "SKIP", "SKIP"),
        (modified(1), modified(1), "SKIP", "SKIP"),
        (modified(1), unchanged(1), "SKIP", "SKIP"),
        (modified(2), unchanged(1), "RAISE_DIVERGED", "RAISE_DIVERGED"),
        (modified(2), modified(1), "REDUCE", "RAISE_DIVERGED"),
        (unchanged(2), unchanged(1), "REDUCE", "RAISE_DIVERGED"),
        (replaced(2), replaced(1), "REDUCE", "REDUCE"),
        (modified(0, is_unread=True), modified(0, is_unread=True), "SKIP", "SKIP"),
        (modified(0, is_unread=True), unchanged(0, is_unread=True), "COMPARE_ALL", "COMPARE_ALL"),
        (replaced(1), unchanged(0, is_unread=True), "COMPARE_ALL", "COMPARE_ALL"),
    ],
)
def test_decision_follows_from_the_combined_vote(first, second, for_average, for_sum):
    assert decide(combined(first, second), is_average=True) is Decision[for_average]
    assert decide(combined(first, second), is_average=False) is Decision[for_sum]


def test_parameter_votes_combine_although_the_ranks_have_different_indices():
    first = ParameterVote(with_gradient={0, 1}, sent={0}).encode([0, 1, 2])
    second = ParameterVote(sent={0}, stale={0}).encode([2, 1, 0])
    assert ParameterVote.decode(bitwise_or(first, second), [0, 1, 2]) == (
        {0, 1},
        {0, 2},
        set(),
        {2},
        *[set()] * 4,
    )
