"""Operations on CUDA tensors: results, the lifetime of operands, and device failures."""

from __future__ import annotations

import gc
import os
import weakref
from types import SimpleNamespace

import pytest
import torch
from hora import _core
from hora.errors import InternalError, ResourceError, UsageError
from hora.torch.operations.tensors import PLAIN_TYPES
from support.training.bare_collector import collector_for

pytestmark = pytest.mark.depends_on_backend


class ByAttributes(torch.Tensor):
    """A tensor that the engine reads by attributes, like torch.Tensor before PyTorch 2.11."""

    __dlpack_c_exchange_api__ = None


def ones(count: int = 4) -> torch.Tensor:
    return torch.ones(count, device="cuda")


def submit_until(hvd, condition) -> bool:
    """Runs operations, each of which frees completed operands, until ``condition`` on all ranks."""
    return any(hvd.allreduce(torch.tensor(condition()), op=hvd.Min) for _ in range(1000))


DTYPES = [torch.uint8, torch.int16, torch.int64, torch.bfloat16, torch.float32, torch.complex64]


@pytest.mark.depends_on_size
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_results_equal_those_on_the_cpu(hvd, dtype):
    rank, size = hvd.rank(), hvd.size()

    def results(device):
        rows = (torch.arange(2 * size * 6) % 5 + rank).to(dtype).view(-1, 6).to(device)
        group = [rows, rows[0], rows.t()]
        return [
            hvd.allreduce(rows, op=hvd.Sum, prescale_factor=2),
            hvd.allreduce(rows[:, ::2]),
            hvd.allreduce_(rows.clone(), op=hvd.Sum),
            *hvd.grouped_allreduce(group, op=hvd.Sum),
            *hvd.grouped_allreduce_async_([each.clone() for each in group], op=hvd.Sum).wait(),
            hvd.allgather(rows[:rank]),
            *hvd.grouped_allgather(group),
            hvd.broadcast(rows, size - 1),
            hvd.alltoall(rows[: (rank % 2 + 1) * size]),
            hvd.reducescatter(rows[: size + 1], op=hvd.Sum),
        ]

    for actual, expected in zip(results("cuda"), results("cpu"), strict=True):
        assert actual.is_cuda
        torch.testing.assert_close(actual.cpu(), expected, rtol=0, atol=0)


def test_tensor_that_is_read_by_attributes(hvd):
    _core.set_tensor_types(*PLAIN_TYPES, ByAttributes)
    with torch.cuda.stream(torch.cuda.Stream()):
        operand = ones().as_subclass(ByAttributes)
        _core.submit("attributes", operand, operand, _core.Options(_core.ALLREDUCE)).wait()
        _core.set_tensor_types(*PLAIN_TYPES)
        assert operand.tolist() == [hvd.size()] * 4


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
@pytest.mark.parametrize("codec", ["Int4", "TopK"])
def test_codecs_match_the_cpu(hvd, codec):
    """Codec blocks do not span tensors, and residuals carry over to the next step."""
    options = _core.Options(
        _core.ALLREDUCE, compression=getattr(hvd, codec)(inside_hosts=True).terms
    )
    random = torch.Generator().manual_seed(hvd.rank())
    for _ in range(3):
        on_cpu = [scale * torch.randn(5003, generator=random) for scale in (1e3, 1e-3, 1)]
        on_gpu = [tensor.cuda() for tensor in on_cpu]
        _core.submit(f"{codec} on the GPU", on_gpu, on_gpu, options, True).wait()
        _core.submit(f"{codec} on the CPU", on_cpu, on_cpu, options, True).wait()
        assert torch.equal(torch.cat(on_gpu).cpu(), torch.cat(on_cpu))


@pytest.mark.ranks(2, 2)
def test_residuals_cover_a_tensor_staged_in_chunks(hvd):
    terms = hvd.TopK(share=0.5, inside_hosts=True).terms
    values = (1 + torch.arange(3 << 19).float() % 7).cuda()
    first, second = values.clone(), torch.zeros_like(values)
    for operand in (first, second):
        _core.run("chunks", operand, operand, _core.Options(_core.ALLREDUCE, compression=terms))
    assert second.any() and torch.equal(first + second, hvd.size() * values)


def test_a_rank_has_one_gpu(hvd):
    own = hvd.device().index
    if torch.cuda.device_count() > 1:
        with pytest.raises(UsageError, match=f"already uses cuda:{own} and cannot also use"):
            hvd.set_device(1 - min(own, 1))
    with pytest.raises(UsageError, match="there is no cuda:99"):
        _core.choose_device(99)


def test_operand_on_cuda_0_is_rejected_with_both_fixes(hvd, simulator):
    if hvd.device().index != 0:
        operand = torch.empty(4, device="cuda:0")
        with pytest.raises(UsageError, match=r'"cuda" instead of "cuda:0".*--gpus-per-rank 1'):
            hvd.allreduce_(operand, name="cuda:0")
        simulator.take_violations()  # the test itself has used another rank's GPU


def test_operands_are_released_after_wait(hvd):
    operand = ones()
    dropped = weakref.ref(operand)
    handle = _core.submit("kept", operand, ones(), _core.Options(_core.ALLREDUCE))
    del operand
    assert dropped() is not None
    handle.wait()
    assert dropped() is None


def test_operands_are_released_after_a_wait_on_another_stream(hvd):
    operand = ones()
    dropped = weakref.ref(operand)
    handle = hvd.allreduce_async_(operand)
    with torch.cuda.stream(torch.cuda.Stream()):
        handle.wait()
    del operand, handle
    assert submit_until(hvd, lambda: dropped() is None)


def test_operands_outlive_a_dropped_handle(hvd, simulator):
    operand = ones()
    dropped = weakref.ref(operand)
    values = operand.detach()
    with simulator.held(torch.cuda.current_stream()):
        assert not hvd.allreduce_async_(operand, op=hvd.Sum).poll()
        del operand
        gc.collect()
        assert dropped() is not None
    assert submit_until(hvd, lambda: dropped() is None)
    assert values.tolist() == [hvd.size()] * 4


@pytest.mark.depends_on_size
def test_gathered_rows_use_the_caching_allocator(hvd):
    handle = _core.submit("rows", ones(hvd.rank() + 1), None, _core.Options(_core.ALLGATHER))
    handle.wait()
    (gathered,) = handle.gathered()
    assert gathered.first_dims == list(range(1, hvd.size() + 1))
    assert gathered.__dlpack_device__() == (2, hvd.device().index)
    assert gathered.memory.view(torch.float32).tolist() == [1] * sum(gathered.first_dims)
    memory = weakref.ref(gathered.memory)
    del gathered, handle
    assert submit_until(hvd, lambda: memory() is None)


def test_collector_submits_buckets_without_python(hvd):
    parameters = [SimpleNamespace(grad=None, requires_grad=True) for _ in range(20)]
    collector, sender, callbacks = collector_for(parameters, overlaps=True)
    sender.set_buckets([("alone", [0]), ("together", list(range(1, 20)))])
    for index, parameter in enumerate(parameters):
        parameter.grad = index * ones()
        collector.hook(index)(parameter)
    assert sender.send_remaining()
    assert sender.deliver(None) == {}
    assert callbacks == []
    assert [each.grad[0].item() for each in parameters] == [i * hvd.size() for i in range(20)]


def test_missing_cuda_plugin_is_reported(hvd, restart, tmp_path, monkeypatch):
    (tmp_path / "hora_cuda_omitted.txt").write_text("nvcc not found\n")
    with monkeypatch.context() as patch:
        patch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
        hvd.shutdown()
        hvd.init()
    with pytest.raises(ResourceError, match=r"there is no .*hora_cuda\.so, .*: nvcc not found"):
        hvd.set_device()
    with pytest.raises(ResourceError, match=r"allreduce 'none': .*nvcc not found. Install a wheel"):
        hvd.allreduce(ones(), name="none")
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


def test_lost_device_fails_the_submission(hvd, simulator):
    operand = ones()
    message = r"allreduce 'lost': .*cannot use the device any more"
    with simulator.lost_device(), pytest.raises(InternalError, match=message):
        hvd.allreduce_(operand, name="lost")
    assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size()


def test_shutdown_with_an_operation_in_flight(hvd, restart):
    torch.cuda._sleep(20_000_000)
    handle = _core.submit("last", ones(), None, _core.Options(_core.ALLGATHER))
    hvd.shutdown()
    assert handle.completed()


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_engine_empties_the_pytorch_cache_when_out_of_memory(hvd, simulator, monkeypatch):
    """A joined rank has no tensor, so the engine must allocate device memory itself."""
    calls = []
    monkeypatch.setattr(
        torch.cuda, "empty_cache", lambda: calls.append(simulator.limit_allocations(None))
    )
    hvd.allreduce(ones())  # creates the backend
    try:
        if hvd.rank() == 0:
            assert (hvd.allreduce(ones(3_000_000), op=hvd.Sum) == 1).all()
        else:
            simulator.limit_allocations(1 << 20)
        hvd.join()
    finally:
        simulator.limit_allocations(None)
    assert len(calls) == (hvd.rank() != 0)


@pytest.mark.ranks(2)
def test_default_sends_tensors_through_nccl_and_not_through_the_host(hvd, simulator):
    if {"HORA_GPU_BACKEND", "HORA_DATA_PLANE"} & set(os.environ):
        pytest.skip("tests the defaults")
    before = simulator.count_work()
    hvd.allreduce_(torch.ones(1000, device="cuda"))
    work = simulator.count_work() - before
    assert (work["nccl_calls"], work["bytes_to_host"]) == (1, 0)
