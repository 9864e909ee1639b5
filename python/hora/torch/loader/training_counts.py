"""Counts the training in this process, so that a loader knows which of its batches were used."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class TrainingCounts:
    """The backward passes and steps of all distributed optimizers.

    Attributes:
        total: Their number.
        weighted: The number of those in which the optimizer had a rank weight.
        without_loader: The number of steps with neither a rank weight nor a loader of their own.
    """

    total: int = 0
    weighted: int = 0
    without_loader: int = 0

    def copy(self) -> TrainingCounts:
        """Returns the current values. It is several times as fast as ``dataclasses.replace``."""
        return TrainingCounts(self.total, self.weighted, self.without_loader)


counts = TrainingCounts()
