"""Small calls of torch.distributed, blocking and asynchronous."""

from __future__ import annotations

import threading

import pytest
import torch
import torch.distributed as dist
from support.operations.rank_values import seeded

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world"), pytest.mark.torch_version]

CALLS = ["all_reduce", "reduce", "broadcast", "all_gather", "reduce_scatter"]
CALLS += ["all_to_all", "gather", "scatter"]
COUNTS = [0, 1, 13, 1024, 1025, 4097]  # elements per block, around HORA_SMALL_ALLREDUCE_BYTES
ROOT = 1


def blocks_of(rank, count):
    generator = seeded(count * 100 + rank)
    return torch.randn(dist.get_world_size(), count, generator=generator)


def run(call, count, async_op):
    """Returns the output of a call on this rank's blocks."""
    rank = dist.get_rank()
    blocks = blocks_of(dist.get_rank(), count)
    one = blocks[0].clone()
    many = torch.zeros_like(blocks)
    output, arguments = {
        "all_reduce": (one, [one]),
        "reduce": (one if rank == ROOT else many, [one, ROOT]),
        "broadcast": (one, [one, ROOT]),
        "all_gather": (many, [list(many), one]),
        "reduce_scatter": (one, [one, list(blocks)]),
        "all_to_all": (many, [list(many), list(blocks)]),
        "gather": (many, [one, list(many) if rank == ROOT else None, ROOT]),
        "scatter": (one, [one, list(blocks) if rank == ROOT else None, ROOT]),
    }[call]
    work = getattr(dist, call)(*arguments, async_op=async_op)
    assert work.wait() if async_op else work is None
    return output


def expected(call, count):
    rank = dist.get_rank()
    every = torch.stack([blocks_of(peer, count) for peer in range(dist.get_world_size())])
    if call in ("reduce", "gather") and rank != ROOT:
        return torch.zeros_like(every[0])
    return {
        "all_reduce": every[:, 0].sum(0),
        "reduce": every[:, 0].sum(0),
        "broadcast": every[ROOT, 0],
        "all_gather": every[:, 0],
        "reduce_scatter": every[:, rank].sum(0),
        "all_to_all": every[:, rank],
        "gather": every[:, 0],
        "scatter": every[ROOT, rank],
    }[call]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("call", CALLS)
def test_blocking_and_asynchronous_calls_match_each_other_and_give_the_same_bits(call):
    for count in COUNTS:
        blocking = run(call, count, async_op=False)
        torch.testing.assert_close(blocking, expected(call, count))
        assert torch.equal(run(call, count, async_op=True), blocking)
        assert torch.equal(run(call, count, async_op=dist.get_rank() == 0), blocking)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_threads_may_make_blocking_calls_on_one_group():
    sums = []

    def reduce_ones():
        for _ in range(100):
            ones = torch.ones(2)
            dist.all_reduce(ones)
            sums.extend(ones.tolist())

    threads = [threading.Thread(target=reduce_ones) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sums == [dist.get_world_size()] * 600
