"""The collective calls that ``hora test`` makes, and their bitwise expected results.

All inputs are small integers, so every sum is exact in every dtype and in any order. An average is
rounded once, as hora guarantees on the CPU. NCCL may round it differently.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

import hora.torch as hvd

MAX_BYTES = 64 << 20
_DTYPES = (
    torch.float32, torch.bfloat16, torch.int32, torch.float16, torch.float64, torch.uint8,
    torch.int64, torch.bool, torch.int8, torch.complex64, torch.int16,
)  # fmt: skip
_SMALL = (1, 1000, 65_537)  # In elements.
_LARGE = (1 << 20, 8 << 20, MAX_BYTES)  # In bytes.
_REDUCTIONS = {"sum": hvd.Sum, "average": hvd.Average, "min": hvd.Min, "max": hvd.Max,
               "product": hvd.Product}  # fmt: skip
# The other reductions add. For booleans, PyTorch's sum is "or" and its product "and".
_OPERATORS: dict[str, Any] = {"min": torch.minimum, "max": torch.maximum, "product": torch.mul}
_NARROW = (torch.float16, torch.bfloat16)
# Each kind of call: its part in the report, and its reduction.
_KINDS = (
    *(("allreduce", reduction) for reduction in _REDUCTIONS),
    ("grouped allreduce", "sum"),
    ("allgather", ""),
    ("broadcast", ""),
    ("alltoall", ""),
    ("reducescatter", "sum"),
    ("reducescatter", "max"),
)
PARTS = tuple(dict.fromkeys(part for part, _ in _KINDS))


@dataclass(frozen=True)
class Case:
    """One call. The larger of its input and output has about ``count`` elements."""

    part: str
    reduction: str
    dtype: torch.dtype
    count: int
    seed: int = 0
    is_required: bool = False  # Runs even if the time is up.

    def __str__(self) -> str:
        kind = f"{self.part} {self.reduction}".strip()
        return f"{kind} of {str(self.dtype).removeprefix('torch.')}[{self.count}]"

    def rows(self, size: int) -> int:
        """Returns the number of input elements. An alltoall sends the same number to each rank."""
        if self.part == "allgather":
            return max(1, self.count // size)
        return -(-self.count // size) * size if self.part == "alltoall" else self.count

    def source(self, rank: int, size: int) -> torch.Tensor:
        """Returns the input of ``rank``."""
        count = self.rows(size)
        pattern = torch.arange(min(count, 1 << 16), dtype=torch.int64)
        pattern = (pattern * 5 + rank * 3 + self.seed) % 7
        if self.dtype is torch.bool:
            pattern = pattern // 4
        elif self.reduction == "product":
            pattern = torch.where(pattern == 0, 2, 1)
        # The period is odd, so that a block shifted by a power of two is detected.
        pattern = pattern.to(self.dtype)[: 65_533 if count > 65_533 else count]
        return pattern.repeat(-(-count // len(pattern)))[:count]


def cases(seed: int) -> Iterator[Case]:
    """Yields the small cases, then the large ones with the dtypes in rotation."""
    for count in _SMALL:
        for dtype in _DTYPES:
            for part, reduction in _KINDS:
                if _is_supported(reduction, dtype):
                    is_required = seed == 0 and count < 10_000
                    yield Case(part, reduction, dtype, count, seed, is_required)
    for turn in range(len(_DTYPES)):
        for nbytes in _LARGE:
            for index, (part, reduction) in enumerate(_KINDS):
                dtype = _DTYPES[(turn + index) % len(_DTYPES)]
                if _is_supported(reduction, dtype):
                    yield Case(part, reduction, dtype, nbytes // dtype.itemsize, seed)


def _is_supported(reduction: str, dtype: torch.dtype) -> bool:
    if reduction == "average":  # Integer averages have no simple reference.
        return dtype.is_floating_point or dtype.is_complex
    return not (dtype.is_complex and reduction in ("min", "max", "product"))


def perform(case: Case, rank: int, size: int, device: torch.device) -> torch.Tensor:
    """Runs the collective on this rank and returns the result. Raises HoraError."""
    source = case.source(rank, size).to(device)
    name = f"self_test.{case.part.replace(' ', '_')}.{case.reduction}"
    if case.part == "allgather":
        return hvd.allgather(source, name=name)
    if case.part == "broadcast":
        return hvd.broadcast(source, root_rank=_root(case, size), name=name)
    if case.part == "alltoall":
        return hvd.alltoall(source, name=name)
    op = _REDUCTIONS[case.reduction]
    if case.part == "reducescatter":
        return hvd.reducescatter(source, name=name, op=op)
    if case.part == "grouped allreduce":
        halves = [source[: case.count // 2].clone(), source[case.count // 2 :].clone()]
        return torch.cat(hvd.grouped_allreduce(halves, name=name, op=op))
    return hvd.allreduce(source, name=name, op=op)


def expected(case: Case, rank: int, size: int) -> torch.Tensor:
    """Returns the result that ``perform`` must give on this rank."""
    if case.part == "allgather":
        return torch.cat([case.source(other, size) for other in range(size)])
    if case.part == "broadcast":
        return case.source(_root(case, size), size)
    if case.part == "alltoall":
        share = case.rows(size) // size
        own_rows = slice(rank * share, (rank + 1) * share)
        return torch.cat([case.source(other, size)[own_rows] for other in range(size)])
    total = _reduced(case, size)
    if case.part == "reducescatter":
        share, remainder = divmod(case.count, size)
        begin = rank * share + min(rank, remainder)
        return total[begin : begin + share + (rank < remainder)]
    return total


def _root(case: Case, size: int) -> int:
    return (case.seed + 1) % size


def _reduced(case: Case, size: int) -> torch.Tensor:
    wide = torch.float32 if case.dtype in _NARROW else case.dtype
    total = case.source(0, size).to(wide)
    combine = _OPERATORS.get(case.reduction, torch.add)
    for rank in range(1, size):
        combine(total, case.source(rank, size).to(wide), out=total)
    if case.reduction == "average":
        # Scale the real view: multiplying by a Python number would be a complex multiplication.
        real = torch.view_as_real(total) if total.is_complex() else total
        real *= torch.tensor(1 / size, dtype=real.dtype)
    return total.to(case.dtype)


def check(case: Case, rank: int, size: int, device: torch.device) -> str:
    """Runs the collective on this rank, and describes a wrong result or returns ""."""
    actual, reference = perform(case, rank, size, device).cpu(), expected(case, rank, size)
    if device.type == "cuda" and case.reduction == "average" and actual.shape == reference.shape:
        tolerance = size * torch.finfo(case.dtype).eps
        if torch.allclose(actual, reference, rtol=tolerance, atol=0):
            return ""
    return difference(actual, reference)


def difference(actual: torch.Tensor, reference: torch.Tensor) -> str:
    """Describes the first bitwise difference between two tensors, or returns ""."""
    actual, reference = actual.cpu(), reference.cpu()
    if actual.dtype != reference.dtype or actual.shape != reference.shape:
        got, expected = (f"{tensor.dtype} {list(tensor.shape)}" for tensor in (actual, reference))
        return f"got {got} instead of {expected}"
    if torch.equal(_bits(actual), _bits(reference)):
        return ""
    width = actual.dtype.itemsize
    rows = (_bits(actual) != _bits(reference)).reshape(-1, width).any(1).nonzero().flatten()
    first = int(rows[0])
    return (
        f"{len(rows)} of {actual.numel()} elements are wrong; element {first} is "
        f"{actual[first].item()} instead of {reference[first].item()}"
    )


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.contiguous().view(torch.uint8)
