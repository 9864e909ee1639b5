"""The functions that the ranks of test_transfer_threads.py run."""

from __future__ import annotations

import contextlib
import hashlib
import subprocess
from collections import Counter
from pathlib import Path

import hora.torch as hvd
import torch
import torch.distributed as dist

from support.jobs.waiting import wait_until
from support.network.network_fault_ranks import reset_connections


def transfer_threads() -> list[Path]:
    found = []
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):  # the thread has exited
            if (task / "comm").read_text() == "hora-transfer\n":
                found.append(task)
    return found


def count_transfer_threads() -> int:
    return len(transfer_threads())


def wait_until_transfer_threads_sleep() -> None:
    def all_sleep() -> bool:
        return all(") S " in (task / "stat").read_text() for task in transfer_threads())

    wait_until(all_sleep, "the sleep of all transfer threads")


def count_connections() -> list[int]:
    """Returns the number of connections to each other host, largest first."""
    lines = subprocess.check_output(["ss", "-Htn", "state", "established"], text=True).splitlines()
    ends = [[end.rpartition(":")[0] for end in line.split()[2:4]] for line in lines]
    return sorted(Counter(peer for own, peer in ends if peer != own).values(), reverse=True)


def allreduce_random(nbytes: int) -> None:
    dist.all_reduce(torch.randn(nbytes // 4))


def allreduce_embedding() -> None:
    """Sums a gradient of 50 MB, of which few rows are not zero."""
    gradient = torch.zeros(50_000, 256)
    gradient[torch.randint(len(gradient), (32,))] = torch.randn(32, 256)
    dist.all_reduce(gradient)


def send_to_rank_1(nbytes: int) -> None:
    if dist.get_rank() == 0:
        dist.send(torch.randn(nbytes // 4), 1)
    else:
        dist.recv(torch.empty(nbytes // 4), 0)


def digest(tensors: list[torch.Tensor]) -> str:
    return hashlib.sha256(
        b"".join(each.detach().view(torch.uint8).numpy().tobytes() for each in tensors)
    ).hexdigest()


def bits_of_large_operations() -> str:
    """Returns a digest of results that depend on the order of their sums."""
    torch.manual_seed(hvd.rank())
    results = []
    for dtype in (torch.float32, torch.bfloat16):
        tensor = torch.randn(2_400_000).to(dtype)
        tensor[100_000:700_000] = 0
        handles = [hvd.allreduce_async(part) for part in tensor.split(300_001)]
        results += [
            hvd.allreduce(tensor, prescale_factor=0.3),
            *hvd.grouped_allreduce(tensor.split(5_001)),
            hvd.reducescatter(tensor),
            hvd.allgather(tensor),
            hvd.alltoall(tensor),
            hvd.broadcast(tensor, 1),
            *map(hvd.synchronize, handles),
        ]
    return digest(results)


def train_during_resets(resets: int, steps: int = 0) -> tuple[str, int]:
    """Trains for ``steps``, and until the ranks have reset that many connections during backward
    passes. Returns a digest of the parameters, and the number of steps.
    """
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(700, 700) for _ in range(4)))
    optimizer = hvd.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.01), model)
    torch.manual_seed(hvd.rank())
    own_resets = all_resets = step = 0

    def reset_in_turn(gradient: torch.Tensor) -> None:
        nonlocal own_resets
        if all_resets < resets and step % hvd.size() == hvd.rank():
            own_resets += reset_connections()

    model[0].weight.register_hook(reset_in_turn)  # the other gradients are on their way
    while step < steps or all_resets < resets:
        optimizer.zero_grad()
        model(torch.randn(2, 700)).square().mean().backward()
        optimizer.step()
        all_resets = int(hvd.allreduce(torch.tensor(own_resets), op=hvd.Sum))
        step += 1
    return digest(list(model.parameters())), step


def allreduce_until_error() -> str:
    try:
        while True:
            dist.all_reduce(torch.randn(4 << 20), dist.ReduceOp.MAX)
    except RuntimeError as error:
        return str(error)
