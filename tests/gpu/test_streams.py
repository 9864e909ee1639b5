"""Stream ordering: operations run in order although the host never waits for the GPU.

A sleep kernel delays a stream, so any work that does not wait for that stream reads stale data.
"""

from __future__ import annotations

import os

import pytest
import torch

pytestmark = [pytest.mark.depends_on_backend, pytest.mark.depends_on_size]
ELEMENTS = 1 << 20
DELAY_CYCLES = 200_000_000  # 0.1 to 0.2 s
LONG_DELAY_CYCLES = 10 * DELAY_CYCLES


def delay_stream(cycles: int = DELAY_CYCLES) -> None:
    """Delays all later work on the current stream."""
    torch.cuda._sleep(cycles)


def gpu_zeros() -> torch.Tensor:
    tensor = torch.zeros(ELEMENTS, device="cuda")
    torch.cuda.synchronize()
    return tensor


def total(hvd) -> float:
    return float(sum(range(1, hvd.size() + 1)))


def test_operation_waits_for_input_on_side_stream(hvd):
    tensor = gpu_zeros()
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        delay_stream()
        tensor.fill_(hvd.rank() + 1)
        result = hvd.allreduce(tensor, op=hvd.Sum)
        in_place = hvd.allreduce_async_(tensor, op=hvd.Sum).wait()
        sums = torch.stack([result.min(), result.max(), in_place.min(), in_place.max()])
    torch.cuda.current_stream().wait_stream(side)
    assert sums.tolist() == [total(hvd)] * 4


def test_wait_orders_the_calling_stream(hvd):
    tensor = gpu_zeros()
    side = torch.cuda.Stream()
    delay_stream()
    tensor.fill_(hvd.rank() + 1)
    handle = hvd.allreduce_async(tensor, op=hvd.Sum)
    with torch.cuda.stream(side):
        copy = handle.wait().clone()  # wait() makes the side stream wait
    side.synchronize()
    assert (copy == total(hvd)).all()


def test_operations_from_several_streams(hvd):
    streams = [torch.cuda.Stream() for _ in range(4)]
    tensors = [gpu_zeros() for _ in streams]
    handles = []
    for number, (stream, tensor) in enumerate(zip(streams, tensors, strict=True)):
        with torch.cuda.stream(stream):
            delay_stream()
            tensor.fill_((hvd.rank() + 1) * (number + 1))
            handles.append(hvd.allreduce_async_(tensor, op=hvd.Sum, name=f"several.{number}"))
    for handle in reversed(handles):
        handle.wait()
    for number, tensor in enumerate(tensors):
        assert (tensor == total(hvd) * (number + 1)).all()


def test_every_collective_waits_for_earlier_kernels(hvd):
    rank = hvd.rank()
    n = hvd.size()
    rows = torch.zeros(2 * n, 1000, device="cuda")
    torch.cuda.synchronize()
    delay_stream()
    rows.fill_(rank + 1)
    gathered = hvd.allgather(rows[: rank + 1])
    assert gathered[:, 0].tolist() == [float(r + 1) for r in range(n) for _ in range(r + 1)]
    delay_stream()
    rows.fill_(10 * (rank + 1))
    received = hvd.alltoall(rows)
    assert received[:, 0].tolist() == [10.0 * (r + 1) for r in range(n) for _ in range(2)]
    delay_stream()
    rows.fill_(rank + 2)
    assert (hvd.reducescatter(rows, op=hvd.Sum) == total(hvd) + n).all()
    delay_stream()
    rows.fill_(rank)
    assert (hvd.broadcast(rows, n - 1) == n - 1).all()
    delay_stream()
    rows.fill_(rank + 1)
    a, b = hvd.grouped_allreduce([rows, rows[0]], op=hvd.Max)
    assert (a == n).all() and (b == n).all()


@pytest.mark.ranks(1, 1)
def test_waiting_does_not_block_the_host(hvd):
    tensor = gpu_zeros()
    hvd.allreduce_(tensor, name="blocks")  # warm-up
    torch.cuda.synchronize()
    delay_stream(LONG_DELAY_CYCLES)
    delay_done = torch.cuda.Event()
    delay_done.record()
    handle = hvd.allreduce_async_(tensor, name="blocks")
    handle.wait()
    assert not delay_done.query()  # wait() returned while the earlier kernel was still running
    assert not handle.poll()
    torch.cuda.synchronize()
    assert handle.poll()
    assert hvd.poll(handle)


@pytest.mark.ranks(1, 1)
def test_a_step_does_not_block_the_host(hvd):
    model = torch.nn.Linear(64, 64, device="cuda")
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    inputs = torch.ones(8, 64, device="cuda")
    for step in range(2):
        optimizer.zero_grad()
        torch.cuda.synchronize()
        delay_stream(LONG_DELAY_CYCLES * step)
        delay_done = torch.cuda.Event()
        delay_done.record()
        model(inputs).sum().backward()
        optimizer.step()
        assert step == 0 or not delay_done.query()


def test_current_device_is_unchanged(hvd):
    before = torch.cuda.current_device()
    hvd.allreduce(gpu_zeros())
    assert torch.cuda.current_device() == before == hvd.device().index


@pytest.mark.ranks(2)
@pytest.mark.parametrize("momentum", [0.1, None])
def test_sync_batch_norm_does_not_block_the_host(hvd, simulator, momentum):
    if os.environ.get("HORA_GPU_BACKEND") == "staged" or hvd.cross_size() > 1:
        pytest.skip("staging waits for the GPU")
    hvd.barrier()
    hvd.shutdown()  # after an error that an earlier test has caught, operations wait for the GPU
    hvd.init()
    norm = hvd.SyncBatchNorm(3, momentum=momentum, device="cuda")
    inputs = torch.arange(12.0, device="cuda").view(4, 3).requires_grad_()
    norm(inputs).sum().backward()  # warm-up
    norm.reset_running_stats()
    with simulator.held(torch.cuda.current_stream()):
        norm(inputs).sum().backward()
    expected = torch.nn.BatchNorm1d(3, momentum=momentum)
    expected(inputs.cpu().repeat(hvd.size(), 1))
    torch.testing.assert_close(norm.running_var.cpu(), expected.running_var)
