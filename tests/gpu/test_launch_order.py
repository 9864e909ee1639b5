"""Tests the order of NCCL launches between process sets, and beside PyTorch's NCCL backend."""

from __future__ import annotations

from importlib.metadata import entry_points
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from hora.torch import nccl_order

pytestmark = pytest.mark.ranks(2)
STEPS = 10
INSTALLED = entry_points(group="torch.distributed.backends").names  # empty before PyTorch 2.14
DEFAULT = pytest.param("nccl", marks=[pytest.mark.depends_on_backend, pytest.mark.depends_on_size])
BACKENDS = [DEFAULT, *sorted(INSTALLED & {"nccl-lazy", "nccl-legacy"})]


@pytest.fixture(scope="module", params=[*BACKENDS, "nccl with debug checks"])
def nccl(group, shares_gpu, tmp_path_factory, request):
    """A default group of each of PyTorch's NCCL backends."""
    if shares_gpu:
        pytest.skip("NCCL needs one GPU per rank")
    folder = group.broadcast_object(str(tmp_path_factory.mktemp("store")), 0)
    options = {"rank": group.rank(), "world_size": group.size()}
    backend = request.param.split()[0]
    level = dist.get_debug_level()
    if request.param != backend:
        dist.set_debug_level(dist.DebugLevel.DETAIL)
    dist.init_process_group(backend, init_method=f"file://{folder}/file", **options)
    dist.set_debug_level(level)
    yield dist.group.WORLD
    dist.destroy_process_group()


def full(value):
    return torch.full((8,), float(value), device="cuda")


@pytest.mark.depends_on_backend
@pytest.mark.ranks(3)
def test_overlapping_sets_can_be_used_in_any_order(hvd):
    members = [[0, 1], [1, 2], [0, 2]]
    sets = [hvd.add_process_set(ranks) for ranks in members]
    own = [each for each in [*sets, hvd.global_process_set] if each.included()]
    for step in range(STEPS):
        shift = (hvd.rank() + step) % len(own)
        order = own[shift:] + own[:shift]
        handles = [hvd.allreduce_async(full(step), op=hvd.Sum, process_set=each) for each in order]
        for process_set, handle in zip(order, handles, strict=True):
            assert handle.wait().tolist() == [step * process_set.size()] * 8
    for process_set in sets:
        hvd.remove_process_set(process_set)


def gather(tensor):
    outputs = [full(0) for _ in range(dist.get_world_size())] if dist.get_rank() == 0 else None
    return [dist.gather(tensor, outputs, dst=0, async_op=True)]


def scatter(tensor):
    inputs = [tensor] * dist.get_world_size() if dist.get_rank() == 0 else None
    return [dist.scatter(full(0), inputs, src=0, async_op=True)]


def reduce(tensor):
    return [dist.reduce(tensor, 0, async_op=True)]


def reduce_scatter(tensor):
    return [dist.reduce_scatter(full(0), [tensor] * dist.get_world_size(), async_op=True)]


def message(tensor):
    rank = dist.get_rank()
    return [(dist.isend, dist.irecv)[rank](tensor, 1 - rank)] if rank < 2 else []


def ring(tensor):
    rank, size = dist.get_rank(), dist.get_world_size()
    send = dist.P2POp(dist.isend, tensor, (rank + 1) % size)
    return dist.batch_isend_irecv([send, dist.P2POp(dist.irecv, full(0), (rank - 1) % size)])


def coalesced(tensor):
    dist.group.WORLD._start_coalescing(tensor.device)
    dist.broadcast(tensor, 0, async_op=True)
    reduce_scatter(full(1))
    return [dist.group.WORLD._end_coalescing(tensor.device)]


def barrier(tensor):
    return [dist.barrier(async_op=True, device_ids=[tensor.device.index])]


@pytest.mark.parametrize(
    "start", [gather, scatter, reduce, reduce_scatter, message, ring, coalesced, barrier]
)
def test_other_torch_calls_between_submission_and_wait(hvd, nccl, start):
    for _ in range(3):
        handle = hvd.allreduce_async(full(1), op=hvd.Sum)
        works = start(full(2))
        reused = [full(-1) for _ in range(8)]  # must not get the memory of the operands
        assert handle.wait().tolist() == [hvd.size()] * 8
        assert hvd.allreduce(reused[0], op=hvd.Sum).tolist() == [-hvd.size()] * 8
        for work in works:
            work.wait()


@pytest.mark.parametrize("async_op", [False, True])
def test_torch_allreduce_between_submission_and_wait(hvd, nccl, async_op):
    for step in range(STEPS):
        of_torch = full(step)
        handle = hvd.allreduce_async(full(step + 1), op=hvd.Sum)
        work = dist.all_reduce(of_torch, async_op=async_op)
        assert handle.wait().tolist() == [(step + 1) * hvd.size()] * 8
        if async_op:
            work.wait()
        assert of_torch.tolist() == [step * hvd.size()] * 8


@pytest.mark.parametrize("start", [message, ring, barrier])
def test_asynchronous_torch_call_does_not_block_the_host(nccl, simulator, start):
    for work in start(full(1)):  # connects the ranks
        work.wait()
    operand = full(1)
    blocked = torch.cuda.Stream()
    torch.cuda.synchronize()
    with simulator.held(blocked):
        with torch.cuda.stream(blocked):
            pending = dist.all_reduce(operand, async_op=True)
        works = start(full(2))
    for work in (pending, *works):
        work.wait()
    assert operand.tolist() == [nccl.size()] * 8


def test_rejected_torch_call_releases_the_lock(hvd, nccl):
    with pytest.raises((RuntimeError, ValueError), match="BOR"):
        dist.all_reduce(full(1).int(), dist.ReduceOp.BOR)
    assert hvd.allreduce(full(1), op=hvd.Sum).tolist() == [hvd.size()] * 8


def test_torch_collective_runs_after_an_operation_on_another_stream(hvd, nccl):
    with torch.cuda.stream(torch.cuda.Stream()):
        of_hora = hvd.allreduce(full(1), op=hvd.Sum)
    of_torch = full(2)
    dist.all_reduce(of_torch)
    torch.cuda.synchronize()
    assert (of_hora[0].item(), of_torch[0].item()) == (hvd.size(), 2 * hvd.size())


def test_torch_collective_during_the_backward_pass(hvd, nccl):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)).cuda()
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.01), model.named_parameters()
    )
    for _ in range(3):
        optimizer.zero_grad()
        hidden = model[0](full(hvd.rank()))
        hidden.register_hook(lambda gradient: dist.all_reduce(full(1)))
        loss = model[1](hidden).sum()
        loss.backward()
        dist.all_reduce(loss.detach())
        optimizer.step()
    weights = hvd.allgather(model[0].weight.detach().reshape(1, -1)).cpu()
    assert torch.equal(weights, weights[:1].expand_as(weights))


@pytest.mark.skipif(not hasattr(dist, "BackendBase"), reason="needs a backend written in Python")
def test_unknown_backend_gets_a_warning():
    class Other(dist.BackendBase):
        def getBackendName(self):
            return "other"

        def allreduce(self, tensors, opts):
            tensors[0].mul_(2)

    backend = Other(0, 1)
    group = dist.ProcessGroup(dist.HashStore(), 0, 1)
    values = full(1)
    group._register_backend(values.device, dist.ProcessGroup.BackendType.CUSTOM, backend)
    with pytest.warns(UserWarning, match='does not order .* backend "other"'):
        group.allreduce([values])
    assert values.tolist() == [2] * 8


@pytest.mark.parametrize("reason", [None, "one rank", "staged", "no plugin"])
def test_job_without_nccl_patches_no_kernels(monkeypatch, tmp_path, reason):
    calls = []
    monkeypatch.setattr(nccl_order, "order_torch_launches", lambda: calls.append(1))
    monkeypatch.setenv("HORA_GPU_BACKEND", "staged" if reason == "staged" else "auto")
    if reason == "one rank":
        monkeypatch.setattr(nccl_order, "runtime", SimpleNamespace(size=lambda: 1))
    if reason == "no plugin":
        monkeypatch.setenv("HORA_PLUGIN_DIRECTORY", str(tmp_path))
    nccl_order.order_launches_of_job()
    assert bool(calls) == (reason is None)
