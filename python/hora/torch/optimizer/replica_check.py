"""The periodic check that all ranks hold the same parameter values."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence

import torch

from hora.core.ops import ReduceOp
from hora.errors import DivergenceWarning
from hora.frameworks.replica_check import describe_difference
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.checksums import Checksums
from hora.torch.operations.checksums import checksum as checksum  # noqa: PLC0414

NamedTensors = Sequence[tuple[str, torch.Tensor]]
_UNKNOWN = 1 << 62  # exceeds every sum of checksums


class ReplicaCheck:
    """Compares checksums of tensors across the ranks at steps 1, 2, 4, 8 and so on.

    The first call always compares, and aligns the step counts, which differ after ``join()`` and in
    a new group. Only allreduce is used, so ranks that have joined are left out. From step 3 on, a
    comparison does not wait for the GPUs: it is made in the first step that has their checksums.

    Attributes:
        steps: The number of steps so far, including those of an earlier check.
    """

    def __init__(self, op_name: str, process_set: ProcessSet, steps: int) -> None:
        self._op_name = op_name
        self._process_set = process_set
        self.steps = steps
        self._is_aligned = False
        self._pending: tuple[list[str], Checksums] | None = None
        self._warnings_before = DivergenceWarning.issued

    def step(self, replicas: Callable[[], NamedTensors]) -> None:
        """Counts a step. If a check is due, warns once if ``replicas()`` differ. Collective."""
        self.steps += 1
        if self._pending is None:
            if self._is_aligned and self.steps & (self.steps - 1):
                return
            named = replicas()
            self._pending = [name for name, _ in named], Checksums(tensor for _, tensor in named)
        names, checksums = self._pending
        total = checksums.total(wait=self.steps <= 2 or not self._is_aligned)
        bounds = [_UNKNOWN] * 2 if total is None else [total, -total]
        self.steps, high, low = self._maximum([self.steps, *bounds])
        self._is_aligned, self._pending = True, self._pending if high == _UNKNOWN else None
        if high in (_UNKNOWN, -low):
            return
        sums = checksums.tolist()
        order = sorted(range(len(names)), key=names.__getitem__)  # the same on all ranks
        difference = describe_difference(names, sums, order, self._process_set, self._maximum)
        if DivergenceWarning.issued == self._warnings_before:
            warnings.warn(
                f"DistributedOptimizer: the ranks train different models: {difference}. Call "
                "hvd.broadcast_parameters(model, root_rank) before training and after join(), and "
                "change parameters in the same way on all ranks. Different processors can also "
                "round differently. Pass check_replicas=False if the difference is intended",
                DivergenceWarning,
                stacklevel=2,
            )

    def _maximum(self, numbers: Sequence[int]) -> list[int]:
        return allreduce_max(numbers, self._process_set, self._op_name)


def allreduce_max(numbers: Sequence[int], process_set: ProcessSet, name: str) -> list[int]:
    """Returns the elementwise maximum over the ranks that have not joined. Also a barrier."""
    tensor = torch.tensor(numbers, dtype=torch.int64, device="cpu")
    return allreduce_(tensor, name=name, op=ReduceOp.MAX, process_set=process_set).tolist()
