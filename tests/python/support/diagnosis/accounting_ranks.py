"""Workloads with known delays, which run on the ranks of test_accounting.py."""

from __future__ import annotations

import itertools
import os
import time

import hora.torch as hvd
import torch
import torch.distributed as dist
from hora.diagnosis.report import Report, own_report

from support.jobs.waiting import wait_until

LATE_S = 0.04
STEPS = 10

_generations = itertools.count()


def restart(api: str) -> None:
    """Forms the job again, so that its figures start from zero."""
    hvd.shutdown()
    if dist.is_initialized():
        dist.destroy_process_group()
    # Rank 0 may not have closed the previous store yet. The ports are private to the hosts.
    os.environ["MASTER_PORT"] = str(20_000 + next(_generations))
    if api == "horovod":
        hvd.init()
    else:
        dist.init_process_group("gloo")
    allreduce(torch.ones(1))


def rank() -> int:
    return dist.get_rank() if dist.is_initialized() else hvd.rank()


def allreduce(tensor: torch.Tensor, group: dist.ProcessGroup | None = None) -> None:
    if dist.is_initialized():
        dist.all_reduce(tensor, group=group)
    else:
        hvd.allreduce_(tensor, name=f"x{tensor.numel()}", op=hvd.Sum)


def loop(late: list[int], late_s: float = LATE_S, steps: int = STEPS, numel: int = 1) -> None:
    """Runs steps of two calls, before the first of which the ``late`` ranks pause."""
    tensor = torch.randint(-(2**31), 2**31, (numel,), dtype=torch.int32)  # cannot be packed
    loss = torch.zeros(2)
    for _ in range(steps):
        if rank() in late:
            time.sleep(late_s)
        allreduce(tensor)
        allreduce(loss)


def chain_of_groups() -> None:
    """Each rank waits for the next one in a group of two, and the last rank pauses."""
    size = dist.get_world_size()
    pairs = [dist.new_group([r, r + 1], group_desc=f"pair {r}") for r in range(size - 1)]
    for _ in range(STEPS):
        if rank() == size - 1:
            time.sleep(LATE_S)
        for group in reversed(pairs[max(0, rank() - 1) : rank() + 1]):
            dist.all_reduce(torch.zeros(1), group=group)


def pipeline(late: int) -> None:
    """Passes a tensor forward and backward through all ranks, of which one pauses."""
    tensor = torch.zeros(1)
    size = dist.get_world_size()
    for _ in range(STEPS):
        for step in (1, -1):
            if 0 <= rank() - step < size:
                dist.recv(tensor, rank() - step)
            if rank() == late:
                time.sleep(LATE_S / 2)
            if 0 <= rank() + step < size:
                dist.send(tensor, rank() + step)


def train(late: int) -> None:
    """Trains with asynchronous allreduces of the gradients."""
    model = torch.nn.Sequential(*(torch.nn.Linear(32, 32) for _ in range(4)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    if dist.is_initialized():
        model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.005)
    else:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    for _ in range(STEPS):
        if rank() == late:
            time.sleep(LATE_S)
        optimizer.zero_grad()
        model(torch.ones(4, 32)).sum().backward()
        optimizer.step()


def late_broadcast_in_process_set(late: int) -> None:
    """Only ranks 0 and ``late`` take part."""
    pair = hvd.add_process_set([0, late])
    for _ in range(STEPS if pair.included() else 0):
        if rank() == late:
            time.sleep(LATE_S)
        hvd.broadcast_(torch.zeros(1), late, name="x", process_set=pair)


def settled_metrics() -> dict[str, float]:
    """Returns the metrics once the negotiator has confirmed all calls."""
    wait_until(lambda: not any(each["pending"] for each in own_report()["groups"]), "confirmation")
    return hvd.metrics()


def report_of_pending_operations() -> Report:
    """Returns the report while rank 0 waits for a collective and a message of rank 1."""
    group = dist.new_group([0, 1], group_desc='a "pair"\n')
    works = []
    if rank() == 0:
        works.append(dist.all_reduce(torch.zeros(1), group=group, async_op=True))
        works.append(dist.irecv(torch.zeros(1), 1, group=group, tag=7))
    report = own_report()
    dist.barrier()
    if rank() == 1:
        dist.all_reduce(torch.zeros(1), group=group)
        dist.send(torch.zeros(1), 0, group=group, tag=7)
    for work in works:
        work.wait()
    return report
