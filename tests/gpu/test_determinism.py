"""Sums on GPUs are bitwise reproducible, although NCCL's rounding depends on the position."""

from __future__ import annotations

import pytest
import torch

pytestmark = pytest.mark.ranks(3)  # the order of two operands does not matter


def random_tensors(hvd) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(hvd.rank())
    return [torch.randn(101 + index, generator=generator).cuda() for index in range(12)]


@pytest.mark.parametrize("operation", ["allreduce", "reducescatter"])
def test_result_does_not_depend_on_which_operations_are_ready_together(hvd, operation):
    tensors, start = random_tensors(hvd), getattr(hvd, f"{operation}_async")
    one_by_one = [start(tensor).wait() for tensor in tensors]
    if hvd.rank() == 0:  # the others have submitted everything before this rank starts
        hvd.barrier()
    handles = [start(tensor, name=f"together.{index}") for index, tensor in enumerate(tensors)]
    if hvd.rank() != 0:
        hvd.barrier()
    for handle, expected in zip(handles, one_by_one, strict=True):
        assert torch.equal(handle.wait(), expected)
