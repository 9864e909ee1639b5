"""Follows ON_TWO_HOSTS of test_jobs.py. The two hosts seem to be connected by Ethernet."""

import os

import torch
import torch.distributed as dist
from hora.cli.status.render import render
from hora.cli.status.snapshot import take_snapshot
from hora.diagnosis.collect import RankReport
from hora.diagnosis.report import own_report

import cuda_simulator

rank = dist.get_rank()
torch.cuda.set_device(rank)


def nccl_calls() -> int:
    return cuda_simulator.count_work()["nccl_calls"]


def status() -> str:
    entry = RankReport(rank, "ok", os.getpid(), "host", own_report())
    return render(take_snapshot("job", "", [entry], 0), 1000, with_stacks=False, shows_all=True)


group = dist.new_group()
values = torch.full((1000,), rank + 1.0, device="cuda")
dist.all_reduce(values, group=group)
dist.broadcast(values, 0, group=group)
assert (values == 3).all() and nccl_calls() == 0
link = "NCCL would use TCP on lo with 1 Gbit/s per rank"
assert f"GPU tensors use staging through host memory: {link}" in status()

# Each call reads the result of the one before it, which has taken the other route.
gathered = torch.empty(2000, device="cuda")
dist.all_reduce(values, group=group, async_op=True)
dist.all_gather_into_tensor(gathered, values, group=group, async_op=True)
dist.all_reduce(gathered, group=group, async_op=True).wait()
assert (gathered == 12).all() and nccl_calls() == 1
assert "hora's transport in all_reduce and broadcast, and otherwise PyTorch's NCCL" in status()
dist.destroy_process_group(group)

# One rank decides for all.
if rank == 1:
    os.environ["NCCL_NET"] = "Socket"
group = dist.new_group()
dist.all_reduce(values, group=group)
assert (values == 12).all() and nccl_calls() == 2
assert "without encryption: on rank 1, NCCL_NET=Socket is set" in status()
dist.destroy_process_group(group)

os.environ.pop("NCCL_NET", None)
os.environ["HORA_GPU_BACKEND"] = "prefer-nccl"
dist.all_reduce(values, group=dist.new_group())
assert (values == 24).all() and nccl_calls() == 3
dist.destroy_process_group()
