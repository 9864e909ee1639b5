"""The distances between the recorded tensors of two processes, and their tolerances."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy

from hora.cli.verify.records import Sketch, Step, Summary

_TOLERANCE = 1e-3
_TOLERANCE_16_BITS = 3e-2
# Rounding affects one parameter more than all together, especially one with a tiny gradient.
_PARAMETER_TOLERANCE_FACTOR = 20
_SMALLEST_SHARE = 1e-3  # of the norm of all gradients; a smaller gradient counts as this large
_MAX_REST = 0.3  # the share of a difference that a constant factor need not explain
_COPY_TOLERANCE = 1e-6  # for tensors that two processes compute in the same way


class Distance(NamedTuple):
    """The norm of a difference, divided by that of the reference."""

    name: str
    value: float


class GradientDistance(NamedTuple):
    """The distance of one step's gradients from those of the reference."""

    total: float
    parameters: list[Distance]  # the largest first
    tolerance: float

    @property
    def is_different(self) -> bool:
        """Whether rounding cannot explain the distance."""
        limit = self.tolerance * _PARAMETER_TOLERANCE_FACTOR
        return self.total > self.tolerance or any(each.value > limit for each in self.parameters)


def norm(*summaries: Summary) -> float:
    """Returns the estimated norm of the tensors together. A missing gradient counts as zero."""
    sketches = (each.sketch for each in summaries if each.sketch is not None)
    return math.hypot(*(float(numpy.linalg.norm(each)) for each in sketches))


def is_evidence(step: Step) -> bool:
    """Returns whether the gradients are finite, and not all zero."""
    return 0 < norm(*step.gradients) < math.inf


def significant_names(step: Step) -> list[str]:
    """Returns the parameters whose gradients are large enough to show a mistake."""
    limit = norm(*step.gradients) * _SMALLEST_SHARE / 10
    return [each.name for each in step.gradients if norm(each) > limit]


def tolerance_of(step: Step) -> float:
    """Returns the largest relative distance that rounding explains."""
    return tolerance_for(has_16_bits=step.has_16_bits)


def tolerance_for(*, has_16_bits: bool) -> float:
    """Returns that distance for the precision of the models' parameters."""
    return _TOLERANCE_16_BITS if has_16_bits else _TOLERANCE


def shapes_of(step: Step) -> list[tuple[int, ...]]:
    """Returns the shapes of the optimizer's parameters."""
    return [each.shape for each in step.gradients]


def gradient_distance(reference: Step, step: Step, factor: float = 1.0) -> GradientDistance:
    """Compares ``step`` with ``factor`` times ``reference``, whose gradients must be finite.

    Both must have the same shapes. The result has the parameter names of ``step``.
    """
    total = norm(*reference.gradients) * abs(factor)
    errors, parameters = [], []
    for expected, actual in zip(reference.gradients, step.gradients, strict=True):
        error = float(numpy.linalg.norm(_values(actual) - factor * _values(expected)))
        errors.append(error)
        size = max(norm(expected) * abs(factor), total * _SMALLEST_SHARE)
        parameters.append(Distance(actual.name, _ratio(error, size)))
    parameters.sort(key=lambda each: -each.value)
    return GradientDistance(_ratio(math.hypot(*errors), total), parameters, tolerance_of(reference))


def steps_differ(expected: Step, actual: Step) -> bool:
    """Returns whether rounding cannot explain the difference between the gradients."""
    if shapes_of(expected) != shapes_of(actual):
        return True
    if not math.isfinite(norm(*expected.gradients)):
        return False
    if gradient_distance(expected, actual).is_different:
        return True
    # Clipping hides a constant factor, but only while the gradients are large.
    norms = zip(expected.clipped_norms, actual.clipped_norms, strict=False)
    return any(abs(x - y) > tolerance_of(expected) * x for x, y in norms)


def rows_differ(expected: Sketch, actual: Sketch, tolerance: float) -> bool:
    """Applies the tolerances of a step to two gradients with one sketch for each parameter."""
    errors, sizes = (numpy.linalg.norm(each, axis=1) for each in (actual - expected, expected))
    total = float(numpy.linalg.norm(sizes))
    limits = sizes.clip(total * _SMALLEST_SHARE) * tolerance * _PARAMETER_TOLERANCE_FACTOR
    return bool(numpy.linalg.norm(errors) > tolerance * total or (errors > limits).any())


def constant_factor(reference: Step, step: Step) -> float | None:
    """Returns the factor that explains most of the difference between the gradients, if any.

    A sum is not exactly a multiple of the reference, because its unequal parts get rank weights.
    """
    if not (is_evidence(reference) and is_evidence(step)):
        return None
    pairs = zip(reference.gradients, step.gradients, strict=True)
    product = sum(float(numpy.sum(_values(first) * _values(second))) for first, second in pairs)
    factor = product / norm(*reference.gradients) ** 2
    rest = gradient_distance(reference, step, factor)
    limit = _MAX_REST * min(abs(1 - factor), 1)
    is_explained = rest.total <= limit and rest.parameters[0].value <= 3 * limit
    return factor if is_explained or not rest.is_different else None


def unequal_copies(first: Sequence[Summary], second: Sequence[Summary]) -> list[str]:
    """Returns the names of the tensors that both have, and whose values differ.

    A tensor with another shape does not count, because it may be a cache that fits a rank's inputs.
    """
    copies = {(each.name, each.shape): each for each in first}
    return [x.name for x in second if not are_equal(copies.get((x.name, x.shape), x), x)]


def unequal_results(first: Step, second: Step) -> list[str]:
    """Returns the collective calls whose results get different gradients on two ranks."""
    calls = set()
    for result, one in first.result_gradients.items():
        other = second.result_gradients.get(result, one)
        if numpy.linalg.norm(one - other) > tolerance_of(first) * numpy.linalg.norm(one):
            calls.add(result.call)
    return sorted(calls)


def are_equal(first: Summary, second: Summary) -> bool:
    """Returns whether two tensors are copies of each other. Non-finite values are all equal."""
    if first.shape != second.shape:
        return False
    one, other = (
        numpy.nan_to_num(_values(each), nan=0, posinf=0, neginf=0) for each in (first, second)
    )
    return bool(numpy.linalg.norm(one - other) <= _COPY_TOLERANCE * numpy.linalg.norm(one))


def _values(summary: Summary) -> Sketch:
    return numpy.zeros(1) if summary.sketch is None else summary.sketch


def _ratio(error: float, size: float) -> float:
    if error == 0:
        return 0.0
    return error / size if size and math.isfinite(error) else math.inf
