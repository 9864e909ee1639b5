"""Paired differences between libraries that have taken turns, with their confidence intervals."""

from __future__ import annotations

import bisect
import functools
import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

CONFIDENCE = 0.95
MIN_TURNS = 2  # an interval needs a standard deviation
_SLICES = 100_000  # of the numerical integration

Samples = dict[str, list[float]]  # by library, with one value per turn


@dataclass(frozen=True)
class Estimate:
    """A figure from several turns. Its confidence interval is ``mean ± margin``."""

    mean: float
    margin: float
    turns: int


class Difference(Estimate):
    """The mean difference within a turn."""

    @property
    def is_tie(self) -> bool:
        return abs(self.mean) <= self.margin

    def verdict(self, less: str, tie: str, more: str) -> str:
        """Returns the argument that describes the interval: below, around or above zero."""
        return tie if self.is_tie else less if self.mean < 0 else more

    def in_percent_of(self, base: float) -> str:
        """Formats a difference of times, such as "4.0 ± 1.5% shorter" or "tie (+1.0 ± 1.5%)"."""
        mean, margin = 100 * self.mean / base, 100 * self.margin / base
        # If both round to the same value, a second digit shows which one is larger.
        digits = 2 if 0 < round(abs(mean), 1) == round(margin, 1) else 1
        mean = round(mean, digits) or 0.0  # avoids "-0.0"
        interval = f"± {margin:.{digits}f}%"
        size = f"{abs(mean):.{digits}f} {interval}"
        tie = f"tie ({mean:+.{digits}f} {interval})"
        return self.verdict(f"{size} shorter", tie, f"{size} longer")


Differences = dict[str, dict[str, Difference]]  # [a][b] is the figure of a minus that of b


class Figures(dict[str, float]):
    """The average sample of each library, and the differences of those ``pairs`` that exist."""

    def __init__(
        self,
        samples: Samples,
        pairs: Iterable[tuple[str, str]],
        average: Callable[[Sequence[float]], float] = statistics.fmean,
    ) -> None:
        super().__init__({name: average(each) for name, each in samples.items()})
        self.differences: Differences = {}
        for name, other in pairs:
            if name in samples and len(samples.get(other, ())) >= MIN_TURNS:
                own = self.differences.setdefault(name, {})
                own[other] = difference(samples[name], samples[other])


def estimate(values: Sequence[float]) -> Estimate:
    """Returns the mean of one value per turn, with the interval of Student's t-test."""
    standard_error = statistics.stdev(values) / math.sqrt(len(values))
    margin = critical_value(len(values) - 1) * standard_error
    return Estimate(statistics.fmean(values), margin, len(values))


def difference(first: Sequence[float], second: Sequence[float]) -> Difference:
    """Returns ``first`` minus ``second``, with the interval of Student's paired t-test."""
    return Difference(**vars(estimate([a - b for a, b in zip(first, second, strict=True)])))


def ratio(first: Sequence[float], second: Sequence[float]) -> Estimate:
    """Returns the mean of ``first`` over that of ``second``, with the delta method's interval.

    The interval includes the noise of both means. It is too narrow if the mean of ``second`` is
    not several times as large as its own margin.
    """
    base = statistics.fmean(second)
    value = statistics.fmean(first) / base
    residual = difference(first, [value * each for each in second])
    return Estimate(value, residual.margin / abs(base), residual.turns)


@functools.cache
def critical_value(degrees: int) -> float:
    """Returns the two-sided critical value of Student's t distribution."""
    # With t = sqrt(degrees) * tan(x), the density of x is proportional to cos(x) ** (degrees - 1).
    angles = [(index + 0.5) / _SLICES * math.pi / 2 for index in range(_SLICES)]
    areas = list(itertools.accumulate(math.cos(x) ** (degrees - 1) for x in angles))
    return math.sqrt(degrees) * math.tan(angles[bisect.bisect(areas, CONFIDENCE * areas[-1])])
