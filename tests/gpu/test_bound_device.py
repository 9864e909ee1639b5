"""Tests ``init_process_group("hora", device_id=...)``."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from support.jobs.waiting import wait_until

pytestmark = [pytest.mark.ranks(2), pytest.mark.depends_on_backend, pytest.mark.depends_on_size]


@pytest.fixture(scope="module")
def world(group, tmp_path_factory):
    folder = group.broadcast_object(str(tmp_path_factory.mktemp("store")), 0)
    options = {"rank": group.rank(), "world_size": group.size(), "device_id": group.device()}
    dist.init_process_group("hora", init_method=f"file://{folder}/file", **options)
    yield dist.group.WORLD
    dist.destroy_process_group()


def count_ranks(group) -> int:
    ones = torch.ones(1, device="cuda")
    dist.all_reduce(ones, group=group)
    return int(ones.item())


def test_device_id_binds_the_group(hvd, world):
    assert world.bound_device_id == hvd.device()
    assert count_ranks(world) == hvd.size()
    dist.barrier()
    values = torch.full((1,), hvd.rank(), device="cuda")
    if hvd.rank() < 2:
        (dist.send, dist.recv)[hvd.rank()](values, 1 - hvd.rank())
        assert values.item() == 0


def test_another_thread_polls_a_barrier_without_using_gpu_0(hvd, world):
    """The group's completion thread does that. The simulator reports a context on a second GPU."""
    assert count_ranks(world) == hvd.size()
    work = dist.barrier(async_op=True)
    with ThreadPoolExecutor() as pool:
        pool.submit(wait_until, work.is_completed, "the barrier").result()


@pytest.mark.parametrize("kind", ["hora", "nccl", "split"])
def test_subgroup_inherits_the_device(hvd, world, shares_gpu, kind):
    if kind == "nccl" and shares_gpu:
        pytest.skip("NCCL needs one GPU per rank")
    ranks = list(range(1, hvd.size()))
    if kind == "split":
        subgroup = dist.split_group(split_ranks=[ranks])
    else:
        subgroup = dist.new_group(ranks, backend=kind)
    if hvd.rank() in ranks:
        assert subgroup.bound_device_id == hvd.device()
        assert count_ranks(subgroup) == len(ranks)
    assert count_ranks(world) == hvd.size()
