"""The five collectives that ``hora bench`` measures on hora and Gloo, and their expected results.

As in nccl-tests, the *size* is the larger of what a rank sends and what it receives.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import astuple, dataclass
from typing import Any

import torch
import torch.distributed as dist

import hora.torch as hvd

_REDUCTIONS: dict[str, Callable[[torch.Tensor, int], torch.Tensor]] = {
    "sum": torch.sum,
    "average": torch.mean,
    "min": torch.amin,
    "max": torch.amax,
    "product": torch.prod,
}

_PERIOD = 65_521  # Of the random values. The transport gains nothing from their repetition.
_MAX_NORMAL_VALUE = 8

Call = Callable[[], Any]  # Returns the result, or fills the target tensor.


def bus_factor(op: str, ranks: int) -> float:
    """Returns busbw / algbw, as defined in doc/PERFORMANCE.md of nccl-tests."""
    if op == "allreduce":
        return 2 * (ranks - 1) / ranks
    return 1.0 if op == "broadcast" else (ranks - 1) / ranks


def random_values(count: int, dtype: torch.dtype, seed: int) -> torch.Tensor:
    """Returns the input of a timed call: normal random values, or positive random integers.

    The transport would send constants and zeros in far fewer bytes than gradients.
    """
    options: dict[str, Any] = {"generator": torch.Generator().manual_seed(seed), "dtype": dtype}
    shape = (min(count, _PERIOD),)
    if dtype.is_floating_point:
        period = torch.randn(shape, **options)
    else:
        period = torch.randint(1, torch.iinfo(dtype).max, shape, **options)
    return period.repeat(-(-count // _PERIOD))[:count]


@dataclass(frozen=True)
class Collective:
    """One collective at one size."""

    op: str
    count: int  # Elements of the input or the output, whichever is larger.
    dtype: torch.dtype
    reduction: str = "sum"

    @property
    def nbytes(self) -> int:
        """The size in bytes."""
        return self.count * self.dtype.itemsize

    @property
    def reduces(self) -> bool:
        """Whether the collective is a reduction."""
        return self.op in ("allreduce", "reducescatter")

    @property
    def can_be_in_place(self) -> bool:
        """Whether input and output may be the same tensor."""
        return self.op in ("allreduce", "broadcast")

    def calls_per_input(self, size: int) -> int | None:
        """Returns how many calls in place one random input allows, or None for any number.

        Repeated sums and products would end as infinities or zeros.
        """
        if not self.reduces or self.reduction not in ("sum", "product") or size == 1:
            return None
        if self.reduction == "product" or not self.dtype.is_floating_point:
            return 1
        # Each sum multiplies the largest value by at most the number of ranks.
        return max(1, int(math.log(torch.finfo(self.dtype).max / _MAX_NORMAL_VALUE, size)))

    def source(self, rank: int, size: int) -> torch.Tensor:
        """Returns the checked input of ``rank``: small integers, so that sums are exact."""
        count = self.count // size if self.op == "allgather" else self.count
        return (torch.arange(count) % 7 + rank + 1).to(self.dtype)

    def target(self, size: int) -> torch.Tensor:
        """Returns an uninitialized output tensor."""
        count = self.count // size if self.op == "reducescatter" else self.count
        return torch.empty(count, dtype=self.dtype)

    def expected(self, rank: int, size: int) -> torch.Tensor:
        """Returns the expected output of ``rank``."""
        inputs = [self.source(r, size) for r in range(size)]
        part = self.count // size
        own_rows = slice(rank * part, (rank + 1) * part)
        if self.op == "broadcast":
            return inputs[0]
        if self.op == "allgather":
            return torch.cat(inputs)
        if self.op == "alltoall":
            return torch.cat([values[own_rows] for values in inputs])
        total = _REDUCTIONS[self.reduction](torch.stack(inputs).double(), 0).to(self.dtype)
        return total if self.op == "allreduce" else total[own_rows]

    def count_wrong(self, result: torch.Tensor, rank: int, size: int) -> int:
        """Returns the number of wrong elements. Averages and products get a rounding tolerance."""
        expected = self.expected(rank, size)
        if self.reduction in ("sum", "min", "max") or not self.dtype.is_floating_point:
            return int((result != expected).sum())
        tolerance = 4 * torch.finfo(self.dtype).eps
        return int((~torch.isclose(result, expected, rtol=tolerance, atol=0)).sum())


class HoraLibrary:
    """hora's blocking, named collectives."""

    def __init__(self, zero_copy: bool = False) -> None:
        self._zero_copy = zero_copy

    def barrier(self) -> None:
        """Blocks until all ranks have called it."""
        hvd.barrier()

    def empty(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        """Allocates a tensor, in symmetric memory for ``--zero-copy``."""
        if self._zero_copy:
            return hvd.symmetric_empty(count, dtype=dtype)
        return torch.empty(count, dtype=dtype)

    def call(
        self, collective: Collective, source: torch.Tensor, target: torch.Tensor, in_place: bool
    ) -> Call | None:
        """Returns the call or None. Only allreduce and broadcast have an in-place variant."""
        reduction = getattr(hvd, collective.reduction.capitalize())
        name = ".".join(map(str, ("bench", *astuple(collective), in_place)))
        if in_place:
            calls: dict[str, Call] = {
                "allreduce": lambda: hvd.allreduce_(target, name=name, op=reduction),
                "broadcast": lambda: hvd.broadcast_(target, 0, name=name),
            }
            return calls.get(collective.op)
        return {
            "allreduce": lambda: hvd.allreduce(source, name=name, op=reduction),
            "broadcast": lambda: hvd.broadcast(source, 0, name=name),
            "allgather": lambda: hvd.allgather(source, name=name),
            "reducescatter": lambda: hvd.reducescatter(source, name=name, op=reduction),
            "alltoall": lambda: hvd.alltoall(source, name=name),
        }[collective.op]


class GlooLibrary:
    """torch.distributed with Gloo. Requires an initialized default process group."""

    def barrier(self) -> None:
        """Blocks until all ranks have called it."""
        dist.barrier()

    def empty(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        """Allocates a tensor."""
        return torch.empty(count, dtype=dtype)

    def call(
        self, collective: Collective, source: torch.Tensor, target: torch.Tensor, in_place: bool
    ) -> Call | None:
        """Returns the call, or None for an average and an out-of-place allreduce or broadcast."""
        is_average = collective.reduces and collective.reduction == "average"
        if in_place != collective.can_be_in_place or is_average:
            return None
        reduction = getattr(dist.ReduceOp, collective.reduction.upper())
        calls: dict[str, Call] = {
            "allreduce": lambda: dist.all_reduce(target, op=reduction),
            "broadcast": lambda: dist.broadcast(target, 0),
            "allgather": lambda: dist.all_gather_into_tensor(target, source),
            "reducescatter": lambda: dist.reduce_scatter_tensor(target, source, op=reduction),
            "alltoall": lambda: dist.all_to_all_single(target, source),
        }
        return calls[collective.op]


Library = HoraLibrary | GlooLibrary
