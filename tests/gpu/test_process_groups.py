"""The torch.distributed backend with CUDA tensors.

The job selects the route: PyTorch's NCCL backend on one host, and the engine otherwise.
"""

from __future__ import annotations

import os
from contextlib import nullcontext
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora import _core
from hora.errors import PeerFailedError, StallError
from hora.torch.distributed import routing_group
from hora.torch.distributed.collectives import backend_of
from hora.torch_patches import replace_gloo
from support.jobs.waiting import wait_until
from support.operations.recorder import Recorder
from torch import nn
from torch._subclasses import FakeTensorMode
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.ranks(2), pytest.mark.depends_on_backend, pytest.mark.depends_on_size]
TIMEOUT = timedelta(seconds=60)


@pytest.fixture(scope="module")
def world(group, tmp_path_factory):
    folder = group.broadcast_object(str(tmp_path_factory.mktemp("store")), 0)
    options = {"rank": group.rank(), "world_size": group.size(), "timeout": TIMEOUT}
    dist.init_process_group("hora", init_method=f"file://{folder}/file", **options)
    dist.all_reduce(cuda(0))
    yield dist.group.WORLD
    dist.destroy_process_group()


@pytest.fixture
def on_nccl(world):
    if backend_of(world).device_group is None:
        pytest.skip("the group does not use PyTorch's NCCL backend")
    return world


@pytest.fixture
def on_engine(world):
    if backend_of(world).device_group is not None:
        pytest.skip("the group uses PyTorch's NCCL backend")
    return world


def cuda(*values) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.float32, device="cuda")


def nccl_backend_of(group):
    return backend_of(group).device_group._get_backend(torch.device("cuda"))


def read(*tensors) -> list[float]:
    return torch.cat(tensors).tolist()


def exchange_in_a_ring(group, tag=0) -> bool:
    rank = group.rank()
    size = group.size()
    received = cuda(-1)
    operations = [
        dist.P2POp(dist.isend, cuda(rank), group=group, tag=tag, group_peer=(rank + 1) % size),
        dist.P2POp(dist.irecv, received, group=group, tag=tag, group_peer=(rank - 1) % size),
    ]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    return received.item() == (rank - 1) % size


# --- Every route ---


@pytest.mark.parametrize("is_async", [False, True])
def test_waiting_for_the_last_collective_fills_all_outputs(world, is_async):
    """DeepSpeed's ZeRO-3 relies on this, because NCCL runs a group's collectives on one stream."""
    rank, size = world.rank(), world.size()
    ranks = list(range(size))
    options = {"async_op": is_async}
    listed, gathered, swapped = ([cuda(0) for _ in ranks] for _ in range(3))
    whole, rows, scattered, part, sent, total = (
        cuda(*values) for values in (ranks, ranks, [-1], [0], [rank], [1])
    )
    own = cuda(rank)
    own_rows = cuda(*[10 * rank + r for r in ranks])
    works = [
        dist.all_gather(listed, own, **options),
        dist.all_gather_into_tensor(whole, own + 1, **options),
        dist.gather(own, gathered if rank == 0 else None, 0, **options),
        dist.scatter(scattered, [cuda(r + 1) for r in ranks] if rank == 1 else None, 1, **options),
        dist.all_to_all(swapped, list(own_rows.split(1)), **options),
        dist.all_to_all_single(rows, own_rows, **options),
        dist.reduce_scatter_tensor(part, own_rows - 10 * rank, **options),
        dist.broadcast(sent, 1, **options),
        dist.all_reduce(total, **options),
    ]
    if is_async:
        works[-1].wait()
    assert read(*listed) == ranks and read(whole) == [r + 1 for r in ranks]
    assert read(*gathered) == (ranks if rank == 0 else [0] * size)
    assert read(*swapped) == read(rows) == [10 * r + rank for r in ranks]
    assert read(scattered, part, sent, total) == [rank + 1, rank * size, 1, size]


def test_collective_sees_the_results_of_earlier_ones(on_engine):
    """The strided calls run on copies, which PyTorch's NCCL backend does not support."""
    size = on_engine.size()
    values = cuda(1, 1, 1, 1)
    for stride in (1, 1, 2, 2, 1):
        with torch.cuda.stream(side := torch.cuda.Stream()):
            side.wait_stream(torch.cuda.default_stream())
            work = dist.all_reduce(values[::stride], async_op=True)
    work.wait()
    assert read(values) == [size**5, size**3] * 2


def test_wait_orders_another_stream_after_the_outputs(world):
    size = world.size()
    side = torch.cuda.Stream()
    outputs = [cuda(0) for _ in range(size)]
    work = dist.all_gather(outputs, cuda(world.rank()), async_op=True)
    with torch.cuda.stream(side):
        work.wait()
        assert read(*outputs) == list(range(size))


def test_future_orders_the_stream_that_waits(world):
    side = torch.cuda.Stream()
    with torch.cuda.stream(side):
        future = dist.all_reduce(cuda(1) * 2, async_op=True).get_future()
    assert future.then(lambda done: done.value()[0] + 1).wait().item() == 2 * world.size() + 1


def test_barrier_waits_for_the_gpu(world):
    values = cuda(1)
    with torch.cuda.stream(torch.cuda.Stream()):
        work = dist.all_reduce(values, async_op=True)
    dist.barrier()
    assert work.is_completed() and values.item() == world.size()


@pytest.mark.parametrize("tag", [0, 5])
def test_batch_of_messages(world, tag):
    assert exchange_in_a_ring(world, tag)


def test_batch_may_mix_tagged_and_untagged_messages(world):
    rank = world.rank()
    size = world.size()
    received = [cuda(-1), cuda(-1)]
    sends = [dist.P2POp(dist.isend, cuda(rank + tag), (rank + 1) % size, tag=tag) for tag in (0, 1)]
    receives = [dist.P2POp(dist.irecv, received[tag], (rank - 1) % size, tag=tag) for tag in (0, 1)]
    for work in dist.batch_isend_irecv(sends + receives):
        work.wait()
    assert read(*received) == [(rank - 1) % size, (rank - 1) % size + 1]


def test_batch_of_cpu_tensors(world):
    rank = world.rank()
    size = world.size()
    received = torch.zeros(1)
    send = dist.P2POp(dist.isend, received + rank, (rank + 1) % size)
    for work in dist.batch_isend_irecv([send, dist.P2POp(dist.irecv, received, (rank - 1) % size)]):
        work.wait()
    assert received.item() == (rank - 1) % size


def test_batch_can_be_the_first_call(world):
    group = dist.new_group(timeout=TIMEOUT)
    assert exchange_in_a_ring(group)
    dist.destroy_process_group(group)


@pytest.mark.parametrize("is_traced", [False, True])
def test_messages_pass_along_a_pipeline(world, is_traced):
    rank = world.rank()
    values = cuda(1)
    with Recorder() if is_traced and rank % 2 else nullcontext():
        if rank > 0:
            dist.recv(values, rank - 1)
        if rank < world.size() - 1:
            dist.send(values + 1, rank + 1)
    assert values.item() == rank + 1


def test_first_message_is_ordered_after_its_stream_and_waits_for_no_third_rank(world):
    group = dist.new_group(timeout=TIMEOUT)
    with torch.cuda.stream(torch.cuda.Stream()):
        values = cuda(world.rank()) + 7
        version = values._version
        if world.rank() == 0:
            dist.send(values, 1, group)
            assert values._version == version  # autograd may have saved the tensor
        elif world.rank() == 1:
            dist.recv(values, 0, group)
            assert values.item() == 7
    dist.barrier()
    dist.destroy_process_group(group)


def test_calls_that_nccl_lacks(world):
    rank, size = world.rank(), world.size()
    bits = torch.tensor([1 << rank], device="cuda")
    received = cuda(-1)
    dist.all_reduce(bits, dist.ReduceOp.BOR)
    assert bits.item() == 2**size - 1
    sending = dist.isend(cuda(rank), (rank + 1) % size, tag=3)
    assert dist.recv(received, tag=3) == received.item() == (rank - 1) % size
    sending.wait()


def test_objects(world):
    gathered = [None] * world.size()
    dist.all_gather_object(gathered, world.rank())
    assert gathered == list(range(world.size()))


# --- Training ---


def network() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 16), nn.Linear(16, 2))


def train(model: nn.Module, ranks, device: str, scaler=None) -> None:
    """Takes three steps on the mean of the losses of ``ranks``."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scaler = scaler or torch.amp.GradScaler(enabled=False)
    for step in range(3):
        optimizer.zero_grad()
        seeds = [torch.Generator().manual_seed(10 * rank + step) for rank in ranks]
        inputs = torch.cat([torch.randn(4, 6, generator=seed) for seed in seeds]).to(device)
        with torch.autocast("cuda", torch.float16, enabled=scaler.is_enabled()):
            loss = model(inputs).float().square().mean()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()


def assert_equals_one_process(parameters, size: int, tolerance: float) -> None:
    reference = network()
    train(reference, range(size), "cpu")
    for actual, expected in zip(parameters, reference.parameters(), strict=True):
        torch.testing.assert_close(actual.cpu(), expected, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize("uses_amp", [False, True])
def test_ddp_on_a_side_stream(world, uses_amp):
    with torch.cuda.stream(torch.cuda.Stream()):
        model = DistributedDataParallel(network().cuda(), bucket_cap_mb=1e-4)
        scaler = torch.amp.GradScaler(init_scale=128, enabled=uses_amp)
        train(model, [world.rank()], "cuda", scaler)
        assert_equals_one_process(model.parameters(), world.size(), 1e-2 if uses_amp else 1e-5)


def test_ddp_with_the_builtin_fp16_hook(world):
    model = DistributedDataParallel(network().cuda())
    model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    train(model, [world.rank()], "cuda")
    assert_equals_one_process(model.parameters(), world.size(), 1e-2)


@pytest.mark.parametrize("variant", ["sharded", "mixed precision", "replicated and sharded"])
def test_fsdp2(world, variant):
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    shape = (2, world.size() // 2) if variant == "replicated and sharded" else (world.size(),)
    mesh = dist.init_device_mesh(
        "cuda", shape, mesh_dim_names=("replicate", "shard")[-len(shape) :]
    )
    dtype = torch.bfloat16 if variant == "mixed precision" else None
    model = network().cuda()
    for module in (model[0], model[2], model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(dtype, torch.float32))
    train(model, [world.rank()], "cuda")
    parameters = [parameter.full_tensor() for parameter in model.parameters()]
    assert_equals_one_process(parameters, world.size(), 2e-2 if dtype else 1e-5)


# --- PyTorch's NCCL backend ---


def test_only_cuda_collectives_select_nccl(on_nccl, hvd):
    options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
    group = dist.new_group(None, TIMEOUT, pg_options=options)
    on_cpu = torch.ones(1)
    on_gpu = cuda(1)
    dist.all_reduce(on_cpu, group=group)
    dist.barrier(group)
    with FakeTensorMode():  # tracing must not communicate
        dist.all_reduce(torch.ones(1, device=hvd.device()), group=group)
    assert backend_of(group).device_group is None
    work = dist.all_reduce(on_gpu, group=group, async_op=True)
    assert type(work) is dist.Work and work.wait()  # the backend's own work, not a wrapper
    assert on_cpu.item() == on_gpu.item() == group.size()
    backend = nccl_backend_of(group)
    assert backend.options.is_high_priority_stream and backend.options._timeout == TIMEOUT
    group.set_timeout(2 * TIMEOUT)
    assert backend.options._timeout == 2 * TIMEOUT
    dist.destroy_process_group(group)


def test_every_operation_of_a_process_group_is_routed():
    methods = vars(dist.ProcessGroup).items()
    with_tensors = {name for name, method in methods if "Tensor" in (method.__doc__ or "")}
    assert "allreduce" in with_tensors
    assert with_tensors - {"new_window"} <= vars(routing_group.RoutingProcessGroup).keys()


def test_route_follows_the_hosts_and_the_setting(world, hvd, shares_gpu):
    backend = os.environ.get("HORA_GPU_BACKEND")
    is_encrypted = backend == "auto" or (not backend and os.environ.get("HORA_DATA_PLANE") == "tls")
    is_possible = backend != "staged" and not shares_gpu
    assert (backend_of(world).device_group is not None) == (
        is_possible and not (is_encrypted and hvd.cross_size() > 1)
    )


def test_nccl_backend_is_the_one_that_pytorch_creates(on_nccl, hvd):
    native = dist.new_group(timeout=TIMEOUT, backend="nccl")
    assert type(nccl_backend_of(on_nccl)) is type(native._get_backend(hvd.device()))
    dist.destroy_process_group(native)


def test_device_id_connects_nccl(on_nccl, hvd):
    group = dist.new_group(timeout=TIMEOUT, device_id=hvd.device())
    assert nccl_backend_of(group)._comm_ptr() != 0
    dist.destroy_process_group(group)


def test_mixed_group_keeps_the_programs_nccl_backend(on_nccl, hvd, monkeypatch):
    replace_gloo.install()
    monkeypatch.setenv("HORA_REPLACE_GLOO", "1")
    device = hvd.device()
    size = hvd.size()
    mixed = dist.new_group(timeout=TIMEOUT, backend="cpu:gloo,cuda:nccl", device_id=device)
    backend = mixed._get_backend(device)
    assert type(backend) is type(nccl_backend_of(on_nccl)) and mixed.name() == "nccl"
    assert dist.ProcessGroup._get_backend(mixed, device) is backend  # as PyTorch's C++ sees it
    assert exchange_in_a_ring(mixed)
    values = cuda(mixed.rank())  # A traced graph calls the operator with the mixed group.
    torch.ops.c10d.broadcast_([values], mixed.boxed(), 0, 0, True, -1)[1].wait()
    assert values.item() == 0
    # A device mesh splits the default group if that is bound to a device.
    monkeypatch.setattr(on_nccl, "bound_device_id", device)
    part = dist.split_group(mixed, [list(range(1, size))])
    for group in (mixed, part) if hvd.rank() > 0 else (mixed,):
        on_cpu = torch.ones(1)
        on_gpu = cuda(1)
        dist.all_reduce(on_cpu, group=group)
        dist.all_reduce(on_gpu, group=group)
        dist.barrier(group)
        assert on_cpu.item() == on_gpu.item() == size - (group is part)
        assert (dist.get_backend(group), group.bound_device_id) == ("cpu:gloo,cuda:nccl", device)
        dist.destroy_process_group(group)


# --- The engine ---


def test_wait_on_another_stream_covers_a_strided_output(on_engine):
    matrix = cuda(1, 2, 1, 2)
    work = dist.all_reduce(matrix[::2], async_op=True)
    torch.cuda._sleep(2_000_000)
    with torch.cuda.stream(torch.cuda.Stream()):
        work.wait()
        assert (matrix + 0).tolist() == [on_engine.size(), 2] * 2


def test_nothing_completes_or_blocks_while_the_stream_is_busy(on_engine, simulator):
    values = cuda(1)
    with simulator.held(torch.cuda.Stream()) as busy:
        with torch.cuda.stream(busy):
            work = dist.all_reduce(values, async_op=True)
            future = work.get_future()
        barrier = dist.barrier(async_op=True)
        assert not (work.is_completed() or barrier.is_completed())
    barrier.wait()
    assert work.is_completed() and future.wait()[0].item() == on_engine.size()


@pytest.mark.parametrize("finishes_in_time", [True, False])
def test_destroy_waits_for_the_gpu_or_raises(
    hvd, on_nccl, simulator, monkeypatch, finishes_in_time
):
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)  # selects the engine's NCCL
    group = dist.new_group(timeout=TIMEOUT)
    values = cuda(1)
    stream = torch.cuda.Stream()
    wait_for_gpu = _core.wait_for_gpu
    leave_group = _core.leave_group
    abort_group = _core.abort_group
    dist.all_reduce(cuda(1), group=group)
    batches = _core.metrics()["batches"]
    simulator.hold(stream)
    with torch.cuda.stream(stream):
        work = dist.all_reduce(values, group=group, async_op=True)
    wait_until(lambda: _core.metrics()["batches"] > batches, "the launch")

    def release_after_waiting(*arguments):
        is_idle = wait_for_gpu(*arguments)
        simulator.release(stream)
        return is_idle

    def abort_after_all_have_timed_out(*arguments):
        hvd.barrier()
        abort_group(*arguments)

    def leave(number):
        with nullcontext() if finishes_in_time else pytest.raises(PeerFailedError):
            work.wait(timedelta(seconds=5))
        hvd.barrier()
        simulator.release(stream)
        leave_group(number)

    with monkeypatch.context() as patch:
        patch.setattr(_core, "leave_group", leave)
        if finishes_in_time:
            patch.setattr(_core, "wait_for_gpu", release_after_waiting)
        else:
            patch.setattr(_core, "abort_group", abort_after_all_have_timed_out)
            backend_of(
                group
            )._spec.timeout_s = 0.05  # set_timeout would also limit the operation itself
            with pytest.raises(StallError, match="destroy_process_group: the GPU operations"):
                dist.destroy_process_group(group)
        dist.destroy_process_group(group)
