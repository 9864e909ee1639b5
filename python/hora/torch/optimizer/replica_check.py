"""The periodic check that all ranks hold the same parameter values."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence

import torch
from torch.nn.parameter import is_lazy

from hora import _core
from hora.core.ops import ReduceOp
from hora.errors import DivergenceWarning
from hora.frameworks.replica_check import describe_difference
from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_

NamedTensors = Sequence[tuple[str, torch.Tensor]]


class ReplicaCheck:
    """Compares checksums of tensors across the ranks at steps 1, 2, 4, 8 and so on.

    The first call always compares, and aligns the step counts, which differ after ``join()`` and in
    a new group. Only allreduce is used, so ranks that have joined are left out.

    Attributes:
        steps: The number of steps so far, including those of an earlier check.
    """

    def __init__(self, op_name: str, process_set: ProcessSet, steps: int) -> None:
        self._op_name = op_name
        self._process_set = process_set
        self.steps = steps
        self._is_aligned = False
        self._warnings_before = DivergenceWarning.issued

    def step(self, replicas: Callable[[], NamedTensors]) -> None:
        """Counts a step. If a check is due, warns once if ``replicas()`` differ. Collective."""
        self.steps += 1
        if self._is_aligned and self.steps & (self.steps - 1):
            return
        named = replicas()
        sums = [checksum(tensor) for _, tensor in named]
        self.steps, high, low = self._maximum([self.steps, sum(sums), -sum(sums)])
        self._is_aligned = True
        if high == -low:
            return
        names = [name for name, _ in named]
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


def checksum(tensor: torch.Tensor) -> int:
    """Returns the CRC-32C of a tensor's values; 0 for lazy, sparse and subclassed tensors."""
    if is_lazy(tensor) or tensor.layout is not torch.strided:
        return 0
    values = tensor.detach()
    return _core.checksum([values.cpu().contiguous()]) if type(values) is torch.Tensor else 0
