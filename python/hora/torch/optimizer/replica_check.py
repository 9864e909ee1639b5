"""The periodic check that all ranks hold the same parameter values."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence

import torch
from torch.nn.parameter import is_lazy

from hora import _core
from hora.errors import DivergenceWarning
from hora.ops import ReduceOp
from hora.process_sets import ProcessSet, rank_in_set
from hora.torch.operations.allreduces import allreduce_

NamedTensors = Sequence[tuple[str, torch.Tensor]]

_MAX_LISTED_RANKS = 8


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
        difference = self._describe_difference([name for name, _ in named], sums)
        if DivergenceWarning.issued == self._warnings_before:
            warnings.warn(
                f"DistributedOptimizer: the ranks train different models: {difference}. Call "
                "hvd.broadcast_parameters(model, root_rank) before training and after join(), and "
                "change parameters in the same way on all ranks. Different processors can also "
                "round differently. Pass check_replicas=False if the difference is intended",
                DivergenceWarning,
                stacklevel=2,
            )

    def _describe_difference(self, names: list[str], sums: list[int]) -> str:
        """Names the first tensor that differs and the ranks that are in the minority."""
        order = sorted(range(len(names)), key=names.__getitem__)  # the same on all ranks
        bounds = self._maximum([sign * sums[i] for i in order for sign in (1, -1)])
        differing = [i for at, i in enumerate(order) if bounds[2 * at] != -bounds[2 * at + 1]]
        # Ranks may list their parameters in different orders, and must select the same one.
        (position,) = self._maximum([order.index(min(differing))])
        index = order[position]
        own, size = rank_in_set(self._process_set)
        gathered = self._maximum([sums[index] if rank == own else -1 for rank in range(size)])
        pairs = zip(self._process_set.ranks, gathered, strict=True)
        by_rank = {rank: value for rank, value in pairs if value >= 0}
        majority = max(by_rank.values(), key=gathered.count)
        others = [f"rank {rank}" for rank, value in by_rank.items() if value != majority]
        listed = ", ".join(others[:_MAX_LISTED_RANKS])
        if len(others) > _MAX_LISTED_RANKS:
            listed += f" and {len(others) - _MAX_LISTED_RANKS} more"
        return (
            f"parameter '{names[index]}' on {listed} differs from that on rank "
            f"{self._process_set.ranks[gathered.index(majority)]} ({len(differing)} of "
            f"{len(names)} parameters differ)"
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
