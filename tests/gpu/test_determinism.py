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


def test_gradients_form_one_batch_whatever_their_timing_and_order(hvd):
    def reduce(*, overlap: bool, reverse: bool) -> torch.Tensor:
        gradients = random_tensors(hvd)
        named = [(f"p{i}", torch.zeros_like(g).requires_grad_()) for i, g in enumerate(gradients)]
        parameters = [parameter for _, parameter in named]
        inner = torch.optim.SGD(parameters[::-1] if reverse else parameters, lr=1)
        optimizer = hvd.DistributedOptimizer(inner, named, overlap=overlap, check_replicas=False)
        for _ in range(2):  # the first step also compares the parameters
            before = hvd.metrics()["batches"]
            optimizer.zero_grad()
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.backward(gradient)
            optimizer.step()
        assert hvd.metrics()["batches"] - before == 2  # the other one is the vote, on the CPU
        return torch.cat(parameters)

    expected = reduce(overlap=False, reverse=False)
    assert torch.equal(reduce(overlap=True, reverse=hvd.rank() == 1), expected)
