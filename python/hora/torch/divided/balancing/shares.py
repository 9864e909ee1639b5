"""The rule of ``shares="auto"``, which derives the ranks' shares from their times.

Each step yields a *sample*: the shares that would have given all ranks the same time. The shares
change only if most recent samples of a rank are on one side of its share, by more than its noise
explains. The new shares are the median of those samples, and are refined a few times.

All ranks must reach the same shares, so this module uses only operations that IEEE 754 defines
exactly, and ``math.fsum``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

# The limits of a rank's share, in equal shares. The upper limit protects the rank's memory.
MAX_SHARE = 2.0
MIN_SHARE = 0.1

# The assumed work that does not depend on a rank's part, in equal shares. It affects only how fast
# the shares settle. A sample is a share plus this amount, and thus proportional to a rank's speed.
_FIXED_WORK = 0.15
_MIN_DEVIATION = 0.035  # that a rule counts
_MIN_CHANGE = 0.02  # less than _MIN_DEVIATION, so that refined shares satisfy no rule later
_MIN_SPEED_DIFFERENCE = 0.04  # from the median rank


class _Rule(NamedTuple):
    """Changes the shares if ``required`` of the last ``steps`` samples deviate by ``sigmas``."""

    required: int
    steps: int
    sigmas: float


# Normal noise satisfies each rule about once in 10^7 steps of a rank.
_RULES = (_Rule(46, 64, 0.35), _Rule(19, 24, 0.7), _Rule(7, 8, 1.4), _Rule(3, 3, 3.0))
# A change rests on few samples, taken at other shares. These many steps after a rule has detected
# it, the shares are therefore computed again, from these many samples.
_REFINEMENTS = {3: 3, 6: 3, 24: 18}
_HISTORY = max(rule.steps for rule in _RULES)

_Array = NDArray[np.float64]


class AutoShares:
    """The shares of the ranks, which sum to 1 and start equal. Not thread-safe."""

    def __init__(self, ranks: int) -> None:
        self.shares: tuple[float, ...] = (1 / ranks,) * ranks
        self._speeds = np.full(ranks, 1 + _FIXED_WORK)  # the shares, in the unit of the samples
        self._samples = np.empty((0, ranks))
        self._steps_since_change = 0
        self._steps_since_detection = max(_REFINEMENTS)

    def record(self, seconds: Sequence[float], loads: Sequence[float]) -> None:
        """Updates the shares after a step, unless a rank has no load or no positive time.

        ``seconds`` has each rank's own work in the whole step, without waiting. ``loads`` has the
        fraction of the batch's cost that each rank had in that step.
        """
        times, parts = np.array(seconds, np.float64), np.array(loads, np.float64)
        if not (np.isfinite(times) & (times > 0) & (parts > 0)).all():
            return
        sample = _bounded((len(parts) * parts + _FIXED_WORK) / times)
        self._samples = np.vstack([self._samples[1 - _HISTORY :], sample])
        self._steps_since_change += 1
        self._steps_since_detection += 1
        if steps := _REFINEMENTS.get(self._steps_since_detection):
            self._adopt(steps, is_refinement=True)
        elif any(self._adopt(steps) for steps in self._satisfied_rules()):
            self._steps_since_detection = 0

    def _satisfied_rules(self) -> Iterator[int]:
        """Yields the number of steps of each rule that the samples of a rank satisfy."""
        rules = [rule for rule in _RULES if rule.steps <= self._steps_since_change]
        if not rules:
            return
        deviations = _relative_difference(self._samples, self._speeds)
        noise = self._noise()
        for required, steps, sigmas in rules:
            limit = np.maximum(sigmas * noise, _MIN_DEVIATION)
            recent = deviations[-steps:]
            if max((recent > limit).sum(0).max(), (recent < -limit).sum(0).max()) >= required:
                yield steps

    def _noise(self) -> _Array:
        """Returns a high estimate of the relative standard deviation of each rank's samples."""
        # The median of successive differences ignores outliers and lasting changes.
        differences = np.abs(_relative_difference(self._samples[1:], self._samples[:-1]))
        noise = np.sort(differences, axis=0)[(len(differences) - 1) // 2]
        pooled: _Array = np.maximum(noise, _median(noise))
        count = len(differences)
        # Few differences may be small by chance, so both margins fall as the count grows.
        return pooled * (1.1 + 2 / count) + 0.5 / (count * count)

    def _adopt(self, steps: int, *, is_refinement: bool = False) -> bool:
        """Sets the shares to the median of the last samples. Returns whether they have changed.

        A rank gets the share of the median rank if noise can explain their difference.
        """
        speeds = _median(self._samples[-steps:])
        typical = _median(speeds)
        # A rank that a rule has just found to differ needs less evidence to keep its own share.
        sigmas = np.where(is_refinement & (self._speeds != _median(self._speeds)), 2.0, 5.0)
        tolerance = np.maximum(sigmas * self._noise() / math.sqrt(steps), _MIN_SPEED_DIFFERENCE)
        is_typical = np.abs(_relative_difference(speeds, typical)) <= tolerance
        speeds = _bounded(np.where(is_typical, typical, speeds))
        if np.abs(_relative_difference(speeds, self._speeds)).max() <= _MIN_CHANGE:
            return False
        ranks = len(speeds)
        shares = (1 / ranks,) * ranks
        if not is_typical.all():
            shares = tuple(((speeds - _FIXED_WORK) / ranks).tolist())
        self.shares, self._speeds, self._steps_since_change = shares, speeds, 0
        return True


def _bounded(speeds: _Array) -> _Array:
    """Scales the speeds to the unit of the samples, within the limits of a share."""
    total = len(speeds) * (1 + _FIXED_WORK)
    speeds = speeds * (total / math.fsum(speeds.tolist()))
    for limit, exceeds in (MAX_SHARE + _FIXED_WORK, np.greater), (MIN_SHARE + _FIXED_WORK, np.less):
        is_limited = np.zeros(len(speeds), bool)
        while (is_beyond := exceeds(speeds, limit)).any():
            is_limited |= is_beyond
            rest = total - limit * int(is_limited.sum())
            scale = rest / math.fsum(speeds[~is_limited].tolist())
            speeds = np.where(is_limited, limit, speeds * scale)
    return speeds


def _relative_difference(values: _Array, references: _Array) -> _Array:
    """Returns approximately the logarithm of the ratio, whose rounding depends on the processor."""
    return 2 * (values - references) / (values + references)


def _median(values: _Array) -> _Array:
    """Returns the median along the first axis, in a fraction of the time of ``np.median``."""
    ordered = np.sort(values, axis=0)
    middle: _Array = (ordered[len(values) // 2] + ordered[(len(values) - 1) // 2]) / 2
    return middle
