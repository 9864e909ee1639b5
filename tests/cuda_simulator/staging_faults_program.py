"""Staged allreduces between two hosts, during which connections are reset and a rank is killed.

Usage: staging_faults_program.py STORE_FILE RANK SIZE
"""

import os
import signal
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from hora.errors import PeerFailedError
from support.distributed.process_groups import TIMEOUT, place_on_hosts
from support.jobs.waiting import wait_until
from support.network.network_fault_ranks import reset_connections

import cuda_simulator

BUCKETS = 3
ELEMENTS = 1_200_000  # a rank stages several chunks of each bucket

store, rank, size = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
is_on_first_host = rank < size // 2
place_on_hosts(pytest.MonkeyPatch(), rank, size)
torch.cuda.set_device(rank)
dist.init_process_group("hora", f"file://{store}", TIMEOUT, size, rank)


def operands(of_rank: int, step: int) -> torch.Tensor:
    """Returns small integers, whose sums are exact."""
    generator = torch.Generator().manual_seed(step * size + of_rank)
    return torch.randint(1000, (BUCKETS, ELEMENTS), generator=generator).float()


def start_while_second_host_lags(step: int) -> tuple[torch.Tensor, list[dist.Work]]:
    """Returns once the first host has all chunks in flight. The second holds its streams."""
    buckets = operands(rank, step).cuda()
    copied = cuda_simulator.count_work()["bytes_to_host"] + buckets.nbytes // (size // 2)
    if not is_on_first_host:
        cuda_simulator.hold(torch.cuda.current_stream())
    works = [dist.all_reduce(bucket, async_op=True) for bucket in buckets]
    if is_on_first_host:
        slack = BUCKETS * 64  # the slices of a host's ranks end at cache lines
        wait_until(lambda: cuda_simulator.count_work()["bytes_to_host"] >= copied - slack, "copies")
        assert not any(work.is_completed() for work in works)
        store.with_name(f"{step}.{rank}").touch()
    for other in range(size // 2):
        wait_until(store.with_name(f"{step}.{other}").exists, "the first host")
    return buckets, works


dist.all_reduce(torch.ones(ELEMENTS, device="cuda"))
for step in range(2):
    buckets, works = start_while_second_host_lags(step)
    if not is_on_first_host:
        cuda_simulator.release(torch.cuda.current_stream())
    for index, work in enumerate(works):
        if rank == (step + index) % size:
            print("resets:", reset_connections(), flush=True)
        work.wait()
    assert torch.equal(buckets.cpu(), sum(operands(each, step) for each in range(size)))
    print("sums are exact", flush=True)

buckets, works = start_while_second_host_lags(2)
if rank == size - 1:
    os.kill(os.getpid(), signal.SIGKILL)
for work in works:
    with pytest.raises(PeerFailedError) as raised:
        work.wait()
    assert size - 1 in raised.value.ranks
if not is_on_first_host:
    cuda_simulator.release(torch.cuda.current_stream())
torch.cuda.synchronize()
print("all allreduces have failed", flush=True)
