"""Passes the sizes of the ranks' parts to the optimizers of a wrapped loader."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch

from hora._internal.script_warnings import warn
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer


class PartWeights:
    """Holds the optimizers weakly, so that a loader does not keep a replaced one alive."""

    def __init__(self, optimizers: Sequence[DistributedOptimizer]) -> None:
        self._references = list(map(weakref.ref, optimizers))
        self._process_set = optimizers[0].process_set if optimizers else global_process_set

    def __reduce__(self) -> tuple[Any, ...]:
        return PartWeights, (self._optimizers(),)

    @property
    def process_set(self) -> ProcessSet:
        """The ranks that divide the batches. An elastic state may move an optimizer to others."""
        for optimizer in self._optimizers()[:1]:
            self._process_set = optimizer.process_set
        return self._process_set

    def set(self, size: int | None) -> None:
        """Sets this rank's number of samples, or None for equal parts."""
        optimizers = self._optimizers()
        for optimizer in optimizers:
            optimizer._set_part_size(size)
        is_replaced = self._references and all(each._reducer.is_suspended for each in optimizers)
        if is_replaced and size is not None and torch.is_grad_enabled():
            warn(
                "wrap_loader: the script has replaced the optimizer of this loader, so the ranks' "
                "unequal parts of a batch count equally in the average. Add "
                "loader = hvd.wrap_loader(loader, optimizer) after you create the new optimizer",
                RuntimeWarning,
            )

    def _optimizers(self) -> list[DistributedOptimizer]:
        return [each for reference in self._references if (each := reference()) is not None]
