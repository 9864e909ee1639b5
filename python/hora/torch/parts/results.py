"""What the collectives on the results for one batch share.

Each collective has one operation on the host, which fails with a ``MismatchError`` if the ranks
disagree. Values on a GPU have a second operation, which starts at the same time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TypeVar

import torch

from hora.errors import MismatchError
from hora.process_sets import ProcessSet
from hora.torch.objects import allgather_object
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import start
from hora.torch.operations.validation import BROADCAST, Options
from hora.torch.parts.part import Part

T = TypeVar("T")
# Maps the gradients of the results to those that this rank's sources have in one process.
Select = Callable[[list[torch.Tensor]], Sequence[torch.Tensor]]
# Takes the results, this rank's sources and their Select. Returns the results with a gradient.
# There are no sources if only other ranks have a gradient. Select must then not be called.
Attach = Callable[[Sequence[torch.Tensor], Sequence[torch.Tensor], Select], list[torch.Tensor]]


class BatchResults(NamedTuple):
    """A collective on the results for this rank's part of a batch."""

    operation: str  # the name of the collective
    call: str  # the name of the script's call, such as "gather", "sum" or "mean"
    process_set: ProcessSet
    part: Part
    attach: Attach | None = None  # set if the results keep their gradient
    # After a mismatch, this replaces the allgather of the ranks' descriptions of their values.
    gather_descriptions: Callable[[Any], list[Any]] | None = None

    @property
    def gpu_operation(self) -> str:
        """The name of the operation for the values on a GPU."""
        return f"{self.operation}.on GPU"

    @property
    def is_mean(self) -> bool:
        """Whether the call computes a mean."""
        return self.call.endswith("mean")

    @contextmanager
    def ending_on_mismatch(self, on_gpu: Handle[Any] | None) -> Iterator[None]:
        """Returns a context for the operation on the host. A mismatch also ends that on the GPU."""
        try:
            yield
        except MismatchError:
            if on_gpu is None:  # another rank may have started it
                self._cause_mismatch(self.gpu_operation)
            else:
                with suppress(MismatchError):
                    on_gpu.wait()
            raise

    def interrupt(self) -> None:
        """Makes the collective fail with a ``MismatchError`` on the other ranks. Collective."""
        self._cause_mismatch(self.operation)
        self._cause_mismatch(self.gpu_operation)

    def first_difference(self, own: T) -> tuple[tuple[int, int], T, T] | None:
        """Returns two ranks whose values differ, and those values. Collective."""
        if self.gather_descriptions is not None:
            values = self.gather_descriptions(own)
        else:
            values = allgather_object(own, f"{self.operation}.mismatch", self.process_set)
        ranks = self.process_set.ranks
        for rank, other in zip(ranks, values, strict=True):
            if other != values[0]:
                return (ranks[0], rank), values[0], other
        return None

    def _cause_mismatch(self, operation: str) -> None:
        root = self.process_set.ranks[0]
        options = Options(BROADCAST, root_rank=root, process_set=self.process_set)
        with suppress(MismatchError):
            start(operation, torch.empty(0, device="cpu"), options, blocking=True).wait()
