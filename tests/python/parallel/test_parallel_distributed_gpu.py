"""The torch.distributed backend on simulated GPUs, on the routes that the engine runs itself."""

from __future__ import annotations

import contextlib
from datetime import timedelta

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from hora import _core
from hora.errors import StallError

pytestmark = [pytest.mark.any_backend, pytest.mark.ranks(2), pytest.mark.usefixtures("world")]
TIMEOUT = timedelta(seconds=20)


@pytest.fixture(scope="module")
def simulation(world):
    with simulated_gpu.cuda_tensors(dist.get_rank()) as both:
        yield both


@pytest.fixture
def gpu(simulation):
    return simulation[0]


@pytest.fixture
def cuda(simulation):
    return lambda *values: simulation[1](torch.tensor(values, dtype=torch.float32))


@pytest.fixture(scope="module", params=["staged", "two hosts", "engine's NCCL"])
def gpus(simulation, request):
    """A group. Two hosts are hierarchical with four ranks; PyTorch's CPU build has no NCCL."""
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "staged":
            patch.setenv("HORA_GPU_BACKEND", "staged")
        if request.param == "two hosts":
            simulated_gpu.place_on_hosts(patch, dist.get_rank(), dist.get_world_size())
        group = dist.new_group(timeout=TIMEOUT)
    yield group
    dist.barrier()
    dist.destroy_process_group(group)


def read(*tensors):
    """Returns the values that a kernel on the current stream would see."""
    return [value for tensor in tensors for value in tensor.clone().values.reshape(-1).tolist()]


@contextlib.contextmanager
def busy_stream(gpu):
    """Yields a new stream whose earlier kernel runs until the block ends."""
    stream = torch.cuda.Stream()
    gpu.hold(stream.cuda_stream)
    try:
        yield stream
    finally:
        gpu.release(stream.cuda_stream)


@pytest.mark.parametrize("is_async", [False, True])
def test_waiting_for_the_last_collective_fills_all_outputs(gpus, cuda, is_async):
    """DeepSpeed's ZeRO-3 relies on this, because NCCL runs a group's collectives on one stream."""
    rank, size = gpus.rank(), gpus.size()
    ranks, options = list(range(size)), {"group": gpus, "async_op": is_async}

    def zeros():
        return [cuda(0) for _ in ranks]

    listed, gathered, swapped, whole, rows = zeros(), zeros(), zeros(), cuda(*ranks), cuda(*ranks)
    scattered, part, sent, total, matrix = cuda(-1), cuda(0), cuda(rank), cuda(1), cuda(1, 2, 1, 2)
    works = [
        dist.all_gather(listed, cuda(rank), **options),
        dist.all_gather_into_tensor(whole, cuda(rank + 1), **options),
        dist.gather(cuda(rank), gathered if rank == 0 else None, 0, **options),
        dist.scatter(scattered, [cuda(r) for r in ranks] if rank == 1 else None, 1, **options),
        dist.all_to_all(swapped, [cuda(10 * rank + r) for r in ranks], **options),
        dist.all_to_all_single(rows, cuda(*[10 * rank + r for r in ranks]), **options),
        dist.reduce_scatter_tensor(part, cuda(*ranks), **options),
        dist.all_reduce(matrix[::2], **options),
        dist.broadcast(sent, 1, **options),
        dist.all_reduce(total, **options),
    ]
    if is_async:
        works[-1].wait()
    assert read(*listed) == ranks and read(whole) == [r + 1 for r in ranks]
    assert read(*gathered) == (ranks if rank == 0 else [0] * size)
    assert read(*swapped) == read(rows) == [10 * r + rank for r in ranks]
    assert read(scattered, part, sent, total) == [rank, rank * size, 1, size]
    assert read(matrix) == [size, 2, size, 2]


def test_is_completed_and_barrier_wait_for_the_gpu(gpus, gpu, cuda, request):
    values = cuda(0)
    with busy_stream(gpu) as stream:
        with torch.cuda.stream(stream):
            work = dist.all_reduce(values, group=gpus, async_op=True)
        barrier = dist.barrier(gpus, async_op=True)
        dist.barrier()
        if "NCCL" in request.node.name:  # a thread that waits for a staged copy would block in it
            with pytest.raises(TimeoutError):
                barrier.wait(timedelta(seconds=0.1))
        assert not (work.is_completed() or barrier.is_completed())
        values.values.fill_(1)  # the result of the stream's kernel
    barrier.wait()
    assert values.values.item() == gpus.size() and work.is_completed()


def test_future_completes_on_a_side_stream(gpus, gpu, cuda, monkeypatch):
    """Otherwise DDP's backward pass would wait for each bucket."""
    streams, set_result = [], torch.futures.Future.set_result

    def record_stream(future, result):
        streams.append(torch.cuda.current_stream())  # a CUDA future records its event there
        streams[-1].synchronize()
        set_result(future, [result[0].values.item()])

    monkeypatch.setattr(torch.futures.Future, "set_result", record_stream)
    with busy_stream(gpu) as own, torch.cuda.stream(own):  # get_future must not wait for it
        future = dist.all_reduce(cuda(1), group=gpus, async_op=True).get_future()
    assert future.wait() == [gpus.size()]
    assert streams[0] not in (own, gpu.default_stream)


def test_first_message_is_ordered_after_the_current_stream(gpus, gpu, cuda, monkeypatch):
    rank, size = gpus.rank(), gpus.size()
    sent, received, stream = cuda(-1), cuda(-1), torch.cuda.Stream()
    synchronize = gpu.synchronize

    def run_kernel():  # a kernel that has run only once its stream has been waited for
        if torch.cuda.current_stream() is stream:
            sent.values.fill_(rank)
        synchronize()

    monkeypatch.setattr(gpu, "synchronize", run_kernel)
    version = sent._version
    with torch.cuda.stream(stream):
        sending = dist.isend(sent, (rank + 1) % size, gpus)
    assert dist.recv(received, group=gpus) == read(received)[0] == (rank - 1) % size
    sending.wait()
    assert sent._version == version  # autograd may have saved the tensor


@pytest.mark.any_size
@pytest.mark.parametrize("finishes_in_time", [True, False])
def test_destroy_waits_for_the_gpu_or_raises(gpu, cuda, monkeypatch, finishes_in_time):
    group, values, stream = dist.new_group(timeout=TIMEOUT), cuda(1), torch.cuda.Stream()
    wait_for_gpu, leave_group = _core.wait_for_gpu, _core.leave_group
    dist.all_reduce(cuda(1), group=group)
    gpu.hold(stream.cuda_stream)
    with torch.cuda.stream(stream):
        dist.all_reduce(values, group=group)  # returns once the operation is enqueued

    def finish_kernel_after_waiting(*arguments):
        is_idle = wait_for_gpu(*arguments)
        gpu.release(stream.cuda_stream)
        return is_idle

    def leave(number):
        assert (values.values.item() == group.size()) == finishes_in_time
        dist.barrier()
        gpu.release(stream.cuda_stream)
        leave_group(number)

    with monkeypatch.context() as patch:
        patch.setattr(_core, "leave_group", leave)
        if finishes_in_time:
            patch.setattr(_core, "wait_for_gpu", finish_kernel_after_waiting)
        else:
            group._spec.timeout_s = 0.05  # set_timeout would also limit the operation itself
            with pytest.raises(StallError, match="destroy_process_group: the GPU operations"):
                dist.destroy_process_group(group)
        dist.destroy_process_group(group)
