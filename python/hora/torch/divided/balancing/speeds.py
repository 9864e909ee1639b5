"""Connects the clock and the rule of ``shares="auto"`` to the calls and the steps of a script."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import torch

from hora import runtime
from hora.core.ops import reset_count
from hora.torch.divided import optimizers
from hora.torch.divided.balancing.own_time import OwnTime, lag_of
from hora.torch.divided.balancing.shares import AutoShares

NO_REPORT = 0.0, 0.0


class Speeds:
    """The shares of all divided functions of one group of ranks. Not thread-safe.

    A lap lasts from the first call after an optimizer's step to the next such call. Without a
    wrapped optimizer, the average of the gradients counts as the step. The shares change only
    between laps, so a checkpoint recomputes a call with its original division.
    """

    def __init__(self) -> None:
        self.group = reset_count()
        self._rule = AutoShares(runtime.size())
        self.shares = self._rule.shares
        self._clock = OwnTime()
        self._loads: deque[float] = deque(maxlen=8)  # of the latest laps
        self.has_stepped = True

    def start_call(self, device: torch.device) -> tuple[float, float]:
        """Returns this rank's seconds and load in an earlier lap, for ``record``."""
        if not self.has_stepped:
            return NO_REPORT
        self.has_stepped = False
        self.shares = self._rule.shares
        seconds = self._clock.lap(device)
        self._loads.append(0.0)
        return NO_REPORT if seconds is None else (seconds, self._loads[-2 - lag_of(device)])

    def add_load(self, load: float) -> None:
        """Adds the cost of this rank's part of a call."""
        self._loads[-1] += load

    def record(self, seconds: Sequence[float], loads: Sequence[float]) -> None:
        """Takes the results of ``start_call`` from all ranks."""
        if min(loads) > 0:
            total = sum(loads)
            self._rule.record(seconds, [each / total for each in loads])


_speeds: list[Speeds] = []  # at most one


def current_speeds() -> Speeds:
    """Returns the measurement, which starts again when the ranks of an elastic job change."""
    if not _speeds or _speeds[0].group != reset_count():
        _speeds[:] = [Speeds()]
    return _speeds[0]


def end_lap() -> None:
    """Makes the next call start a lap. All ranks must call it at the same point."""
    if _speeds:
        _speeds[0].has_stepped = True


def _on_step(has_all_ranks: bool) -> None:
    if has_all_ranks:
        end_lap()


optimizers.on_step(_on_step)
