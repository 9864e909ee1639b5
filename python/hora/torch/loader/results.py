"""What the collectives on the results for one batch share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

from torch.autograd.graph import Node

from hora.process_sets import ProcessSet
from hora.torch.objects import allgather_object

T = TypeVar("T")


class BatchResults(NamedTuple):
    """The division of the batch to which a call of ``sum``, ``mean`` or ``gather`` refers."""

    name: str  # the prefix of the operations
    call: str
    process_set: ProcessSet
    size: int  # of this rank's part; 0 if the rank only repeats a sample
    total: int  # the number of samples of all ranks
    is_equal: bool  # all ranks have parts of the same size
    # Set by with_grad=True. Raises unless the nodes' parameters have the batch's rank weights.
    check_weights: Callable[[Sequence[Node]], None] | None = None

    @property
    def operation(self) -> str:
        """The name of the call's collective."""
        return f"{self.name}.{self.call}"

    def first_difference(self, own: T) -> tuple[tuple[int, int], T, T] | None:
        """Returns two ranks whose values differ, and those values. Collective."""
        values = allgather_object(own, f"{self.operation}.mismatch", self.process_set)
        ranks = self.process_set.ranks
        for rank, other in zip(ranks, values, strict=True):
            if other != values[0]:
                return (ranks[0], rank), values[0], other
        return None
