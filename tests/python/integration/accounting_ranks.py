"""Workloads with known delays, which run on the ranks of test_accounting.py."""

from __future__ import annotations

import time

import torch
import torch.distributed as dist

LATE_S = 0.03
STEPS = 25


def restart(api: str) -> None:
    """Forms the job again, so that its figures start from zero."""
    import hora.torch as hvd

    hvd.shutdown()
    if dist.is_initialized():
        dist.destroy_process_group()
    if api == "horovod":
        hvd.init()
    else:
        dist.init_process_group("gloo")
    allreduce(torch.ones(1))


def rank() -> int:
    import hora.torch as hvd

    return dist.get_rank() if dist.is_initialized() else hvd.rank()


def allreduce(tensor: torch.Tensor, group: dist.ProcessGroup | None = None) -> None:
    import hora.torch as hvd

    if dist.is_initialized():
        dist.all_reduce(tensor, group=group)
    else:
        hvd.allreduce_(tensor, name=f"x{tensor.numel()}", op=hvd.Sum)


def loop(late: list[int], late_s: float = LATE_S, steps: int = STEPS, numel: int = 1) -> None:
    """Runs steps of two calls, before the first of which the ``late`` ranks pause."""
    tensor, loss = torch.zeros(numel), torch.zeros(2)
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
    tensor, size = torch.zeros(1), dist.get_world_size()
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
    import hora.torch as hvd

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
