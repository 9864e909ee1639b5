"""Sums on GPUs are fused, unless they must be reproducible: NCCL rounds by position."""

from __future__ import annotations

import pytest
import torch

pytestmark = pytest.mark.ranks(3)  # the order of two operands does not matter


def random_tensors(hvd) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(hvd.rank())
    return [torch.randn(101 + index, generator=generator).cuda() for index in range(12)]


def submit_together(hvd, start, tensors) -> list[torch.Tensor]:
    if hvd.rank() == 0:  # the others have submitted everything before this rank starts
        hvd.barrier()
    handles = [start(tensor, name=f"together.{index}") for index, tensor in enumerate(tensors)]
    if hvd.rank() != 0:
        hvd.barrier()
    return [handle.wait() for handle in handles]


@pytest.fixture(params=["torch", "torch on one rank", "variable"])
def deterministic(request, hvd, monkeypatch):
    if request.param == "variable":
        request.getfixturevalue("restart")
        hvd.shutdown()
        with monkeypatch.context() as patch:
            patch.setenv("HORA_GPU_DETERMINISTIC", "1")
            hvd.init()
        hvd.set_device()
    else:
        submit_together(hvd, hvd.allreduce_async, random_tensors(hvd))  # fills the response cache
        torch.use_deterministic_algorithms(request.param == "torch" or hvd.rank() == 1)
    yield
    torch.use_deterministic_algorithms(False)


@pytest.mark.usefixtures("deterministic")
def test_result_does_not_depend_on_which_operations_are_ready_together(hvd):
    tensors = random_tensors(hvd)
    for start in (hvd.allreduce_async, hvd.reducescatter_async):
        one_by_one = [start(tensor).wait() for tensor in tensors]
        for _ in range(2):
            assert all(map(torch.equal, submit_together(hvd, start, tensors), one_by_one))


@pytest.mark.parametrize("case", ["one by one", "add_param_group", "moved after wrapping"])
def test_separate_sums_are_fused_by_default(hvd, simulator, case):
    device = "cpu" if case == "moved after wrapping" else "cuda"
    model = torch.nn.ParameterList(torch.ones(16, device=device) for _ in range(100))
    hvd.allreduce(torch.ones(1, device="cuda"))
    before = simulator.count_work()
    if case == "one by one":
        results = submit_together(hvd, hvd.allreduce_async, [each.detach() for each in model])
    else:
        first = list(model)[: 1 if case == "add_param_group" else None]
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(first, lr=1), model.named_parameters())
        if case == "add_param_group":
            optimizer.add_param_group({"params": list(model)[1:]})
        for parameter in model.cuda():
            parameter.grad = torch.full_like(parameter, hvd.rank() - (hvd.size() - 1) / 2)
        optimizer.step()
        results = list(model)
    assert torch.stack(results).eq(1).all()
    assert (simulator.count_work() - before)["nccl_calls"] <= 50
