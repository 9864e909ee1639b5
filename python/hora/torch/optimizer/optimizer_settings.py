"""What a distributed optimizer was asked for."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import torch

from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet
from hora.torch.compression import Compression
from hora.torch.operations.validation import ALLREDUCE, Options
from hora.torch.optimizer.reducer.encoding import Compressing, GradientForms

__all__ = ["OptimizerSettings", "checked_passes"]


class OptimizerSettings(NamedTuple):
    """Plain values, from which a copy of the optimizer is built."""

    compression: Compressing
    passes: int
    op: int
    predivide: float
    groups: list[list[int]]
    sparse_as_dense: bool
    process_set: ProcessSet
    views: bool = False  # gradient_as_bucket_view
    overlap: bool | None = None
    pruned: torch.nn.Module | None = None

    def terms(self) -> Options:
        """On what ranks must agree for each gradient; ``UsageError`` for what cannot work."""
        predivide = self.predivide
        if not (isinstance(predivide, (int, float)) and predivide > 0):
            raise UsageError(f"gradient_predivide_factor={predivide!r} is not a number above 0")
        if predivide != 1.0 and self.op != ReduceOp.AVERAGE:
            raise UsageError("gradient_predivide_factor splits the division of op=Average only")
        return Options(
            ALLREDUCE,
            reduce_op=self.op,
            prescale=1.0 / predivide,
            postscale=float(predivide),
            process_set=self.process_set,
        )

    @property
    def is_compressed(self) -> bool:
        """Whether numbers are to travel in another form, whatever "auto" may find."""
        return self.compression not in (None, Compression.none, "auto")

    def forms(self, names: Collection[str]) -> GradientForms:
        """How gradients of parameters with these names travel."""
        return GradientForms(
            self.terms(),
            self.compression,
            self.sparse_as_dense,
            self.process_set,
            names=names,
            pruned=self.pruned,
        )


def checked_passes(passes: int) -> int:
    """``backward_passes_per_step``, if it is one."""
    if not isinstance(passes, int) or passes < 1:
        raise UsageError(f"backward_passes_per_step={passes!r} is not a whole number above 0")
    return passes
