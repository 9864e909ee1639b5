"""A difference between the gradients of two runs, and the type of its explanation."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from hora.cli.verify.records import Run, Step


class Cause(NamedTuple):
    """What the records show, and how to correct it. A remedy may end with indented code."""

    text: str
    remedy: str


@dataclass(frozen=True)
class Difference:
    """Two runs, and the indices of the steps in which their gradients differ and agree."""

    reference: Run
    converted: Run
    different: list[int]
    equal: list[int]

    @property
    def index(self) -> int:
        """The index of the first step that differs."""
        return self.different[0]

    @property
    def expected(self) -> Step:
        """The reference's record of that step."""
        return self.reference.steps[self.index]

    @property
    def actual(self) -> Step:
        """Rank 0's record of that step."""
        return self.converted.steps[self.index]

    @property
    def actual_by_rank(self) -> list[Step]:
        """Each rank's record of that step."""
        return [process.steps[self.index] for process in self.converted.processes]

    @property
    def has_loader(self) -> bool:
        """Whether the reference has trained on the batches of a ``DataLoader`` until then."""
        return any(step.batches for step in self.steps_until(self.reference))

    def steps_until(self, run: Run, rank: int = 0) -> list[Step]:
        """Returns a rank's records up to and including that step."""
        return run.processes[rank].steps[: self.index + 1]


def listed(names: Sequence[str]) -> str:
    """Returns the first three names, and the number of the others."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if names[3:] else "")
