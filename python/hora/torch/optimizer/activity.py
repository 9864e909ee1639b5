"""Counts the training in this process, so that a loader knows which of its batches were used."""

from __future__ import annotations


class Activity:
    """The backward passes and steps of all distributed optimizers.

    Attributes:
        total: Their number.
        weighted: The number of those in which the optimizer had a weight.
    """

    def __init__(self) -> None:
        self.total = 0
        self.weighted = 0

    def record(self, weight: float | None) -> None:
        """Counts a backward pass or a step."""
        self.total += 1
        self.weighted += weight is not None


activity = Activity()
