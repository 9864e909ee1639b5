"""Staging over the network, where the chunks of several buckets are in flight.

On one host, these tests need the flat TCP backend, in which each rank counts as a host:

HORA_BACKEND=flat-tcp HORA_GPU_BACKEND=staged horarun -np 2 python -m pytest FILE
"""

from __future__ import annotations

import copy
import os

import pytest
import torch
import torch.distributed as dist
from support.distributed.process_groups import TIMEOUT, new_gloo_group
from support.jobs.waiting import wait_until
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.ranks(2), pytest.mark.depends_on_backend]
SIZES = [1_200_000, 7, 20_000, 600_000, 0, 3000]  # of float32; a chunk has 524,272


@pytest.fixture(scope="module", autouse=True)
def _require_staging_between_hosts(group):
    is_between_hosts = group.cross_size() > 1 or os.environ.get("HORA_BACKEND") == "flat-tcp"
    settings = os.environ.get("HORA_GPU_BACKEND"), os.environ.get("HORA_DATA_PLANE")
    if not (is_between_hosts and (settings[0] == "staged" or settings[1] == "tls")):
        pytest.skip("the job does not stage between hosts")


def integers(rank: int, sizes: list[int] = SIZES) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(rank)
    return [torch.randint(1000, (size,), generator=generator).float() for size in sizes]


def sums_of(ranks: range) -> list[torch.Tensor]:
    return [sum(operands) for operands in zip(*map(integers, ranks), strict=True)]


def are_equal(on_gpu: list[torch.Tensor], expected: list[torch.Tensor]) -> bool:
    return all(torch.equal(a.cpu(), b.cpu()) for a, b in zip(on_gpu, expected, strict=True))


def test_operations_of_all_kinds_in_flight_keep_their_order(hvd):
    tensors = [each.cuda() for each in integers(hvd.rank())]
    on_cpu, root = integers(hvd.rank())[0], integers(hvd.rank())[0].cuda()
    handles = [hvd.allreduce_async_(each, op=hvd.Sum) for each in tensors[:3]]
    handles += [hvd.broadcast_async_(root, 1), hvd.allreduce_async_(on_cpu, op=hvd.Sum)]
    handles += [hvd.allreduce_async_(each, op=hvd.Sum) for each in tensors[3:]]
    gathered = hvd.allgather(torch.full((1,), hvd.rank(), device="cuda"))
    for handle in reversed(handles):
        handle.wait()
    expected = sums_of(range(hvd.size()))
    assert are_equal([*tensors, root, on_cpu], [*expected, integers(1)[0], expected[0]])
    assert gathered.tolist() == list(range(hvd.size()))


def test_later_buckets_reach_the_host_while_another_host_lags(hvd, simulator):
    buckets = [each.cuda() for each in integers(hvd.rank(), [600_000] * 3)]
    hvd.allreduce(buckets[0]).cpu()
    copied = simulator.count_work()["bytes_to_host"]
    copied += sum(each.nbytes for each in buckets) // (hvd.size() // 2) * 9 // 10
    lags = hvd.rank() == hvd.size() - 1
    if lags:
        simulator.hold(torch.cuda.current_stream())
    handles = [hvd.allreduce_async_(each) for each in buckets]
    try:
        if hvd.rank() == 0:
            wait_until(lambda: simulator.count_work()["bytes_to_host"] >= copied, "the copies")
            assert not any(handle.done() for handle in handles)
    finally:
        hvd.barrier()
        if lags:
            simulator.release(torch.cuda.current_stream())
        for handle in handles:
            handle.wait()


def test_joined_rank_takes_part_between_operations_in_flight(hvd):
    own = [each.cuda() for each in integers(hvd.rank())]
    handles = [hvd.allreduce_async(x, op=hvd.Sum, name=f"all.{i}") for i, x in enumerate(own)]
    if hvd.rank() != 0:
        handles += [hvd.allreduce_async(x, op=hvd.Sum, name=f"few.{i}") for i, x in enumerate(own)]
    results = [handle.wait() for handle in handles]
    hvd.join()
    expected = sums_of(range(hvd.size())) + sums_of(range(1, hvd.size()))
    assert are_equal(results, expected[: len(results)])


@pytest.fixture
def gloo(hvd, tmp_path):
    """A group of Gloo, beside a default group of hora. Both use deterministic kernels."""
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    store = hvd.broadcast_object(tmp_path / "store", 0)
    dist.init_process_group("hora", f"file://{store}", TIMEOUT, hvd.size(), hvd.rank())
    torch.use_deterministic_algorithms(True)
    yield new_gloo_group()
    torch.use_deterministic_algorithms(False)
    dist.destroy_process_group()


@pytest.mark.ranks(2, 2)
@pytest.mark.parametrize("autocasts", [False, True], ids=["float32", "autocast"])
def test_gradients_on_two_hosts_equal_those_of_ddp_bit_for_bit(hvd, gloo, autocasts):
    torch.manual_seed(0)
    layers = (
        nn.Linear(64, 800),
        nn.LayerNorm(800),
        nn.Linear(800, 800),
        nn.GELU(),
        nn.Linear(800, 8),
    )
    model = nn.Sequential(*layers).cuda()
    reference = DistributedDataParallel(copy.deepcopy(model), process_group=gloo)
    on_hora = DistributedDataParallel(copy.deepcopy(model), bucket_cap_mb=0.1)
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), lr=0), model)
    torch.manual_seed(1 + hvd.rank())
    for _ in range(2):  # the second step has the final buckets
        inputs = torch.randn(4, 64).cuda()
        gradients = []
        for each in (reference, on_hora, model):
            each.zero_grad()
            with torch.autocast("cuda", torch.bfloat16, enabled=autocasts):
                loss = each(inputs).float().square().mean()
            loss.backward()
            gradients.append([parameter.grad for parameter in each.parameters()])
        optimizer.step()
        assert gradients[0][0].any()
        assert are_equal(gradients[1], gradients[0]) and are_equal(gradients[2], gradients[0])
