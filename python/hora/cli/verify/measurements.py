"""Compares a tensor of the reference with the ranks' parts of it, whichever rows each part has."""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from hora.cli.verify import distances
from hora.cli.verify.difference import Difference
from hora.cli.verify.records import Measurement, Site, Stage


class Match(Enum):
    """The relation of the parts to the tensor of the reference."""

    EQUAL = "the parts form the tensor, or each of them equals it"
    OTHER_VALUES = "the parts form a tensor of its shape, with other values"
    OTHER_SHAPE = "the parts form no tensor of its shape"
    PER_PART = "each part has its shape, and other values, as a loss of the part has"


class Comparison(NamedTuple):
    """The result for one tensor."""

    site: Site
    match: Match
    whole: Measurement
    parts: list[Measurement]  # by rank


def compare_parts(difference: Difference, stage: Stage) -> list[Comparison]:
    """Compares the tensors that all processes have measured in the first step that differs."""
    expected, steps = difference.expected, difference.actual_by_rank
    if any(batch.is_repeated for step in steps for batch in step.batches):
        return []
    tolerance = distances.tolerance_of(expected) / 10  # the errors of the elements partly cancel
    comparisons = []
    for site, whole in expected.measurements.items():
        if site.stage is stage and all(site in step.measurements for step in steps):
            parts = [step.measurements[site] for step in steps]
            comparisons.append(Comparison(site, _match(whole, parts, tolerance), whole, parts))
    return comparisons


def _match(whole: Measurement, parts: Sequence[Measurement], tolerance: float) -> Match:
    def is_close(squares: float) -> bool:  # a value that is not finite is no evidence
        is_finite = math.isfinite(whole.squares)
        return not is_finite or math.isclose(squares, whole.squares, rel_tol=tolerance)

    if all(each.shape == whole.shape for each in parts):
        return Match.EQUAL if all(is_close(each.squares) for each in parts) else Match.PER_PART
    if not _can_form(whole.shape, [each.shape for each in parts]):
        return Match.OTHER_SHAPE
    return Match.EQUAL if is_close(sum(each.squares for each in parts)) else Match.OTHER_VALUES


def _can_form(whole: tuple[int, ...], shapes: Sequence[tuple[int, ...]]) -> bool:
    """Returns whether a concatenation along one dimension gives the shape ``whole``."""
    if any(len(each) != len(whole) for each in shapes):
        return False
    sizes = zip(whole, zip(*shapes, strict=True), strict=True)
    unequal = [(size, own) for size, own in sizes if set(own) != {size}]
    return len(unequal) == 1 and sum(unequal[0][1]) == unequal[0][0]
