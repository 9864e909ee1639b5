"""A rank for some tests of test_exact_recovery.py. A failed assertion ends the job.

Usage: horarun -np N --min-np M python elastic_state_rank.py FOLDER FUNCTION [ARGUMENT]
"""

from __future__ import annotations

import os
import signal
import sys
import time
import warnings
from pathlib import Path
from typing import Any

import hora.torch as hvd
import torch
import torch.distributed as dist
from torch import nn

FOLDER = Path(sys.argv[1])
SLOT = int(os.environ["RANK"])
MIB = 1 << 20


def kill_once(slot: int) -> None:
    if slot == SLOT and not (FOLDER / "killed").exists():
        (FOLDER / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def rank_numbers(kind: str) -> None:
    """Prints the shards of samplers that were created before rank 0 was killed."""

    class OwnSync(hvd.elastic.ObjectState):
        def sync(self) -> None:
            self.epoch = hvd.broadcast_object(self.epoch, 0)

    hvd.init()
    sampler = torch.utils.data.DistributedSampler(range(2), hvd.size(), hvd.rank(), shuffle=False)

    @hvd.elastic.run
    def train(state: Any) -> None:
        state.epoch += 1
        state.commit()
        kill_once(0)
        print("shards", hvd.allgather(torch.tensor(list(sampler))).tolist(), "epoch", state.epoch)

    train(getattr(hvd.elastic, kind, OwnSync)(epoch=0))


def stale_sampler(kind: str) -> None:
    """Reads from samplers of three ranks, and from new ones, in a group of two."""
    if SLOT == 2 and (FOLDER / "killed").exists():
        signal.pause()  # the job continues without the replacement
    hvd.init()

    def make(sampler: Any, *position: int) -> Any:
        return torch.utils.data.DataLoader(range(6), sampler=sampler(range(6), *position))

    loaders = {
        "old": make(torch.utils.data.DistributedSampler, hvd.size(), hvd.rank()),
        "own": make(hvd.DistributedSampler),
        "whole": make(torch.utils.data.DistributedSampler, 1, 0),
    }

    @hvd.elastic.run
    def train(state: Any) -> None:
        loaders["new"] = make(torch.utils.data.DistributedSampler, hvd.size(), hvd.rank())
        for name, loader in loaders.items():
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                list(loader)
            for warning in caught:
                print(f"loader {name}: {warning.message}")
        state.commit()
        kill_once(2)
        hvd.barrier()

    train(getattr(hvd.elastic, kind)())


def process_set() -> None:
    """Trains on ranks 0 and 1 in groups of three, two and three ranks."""
    while SLOT == 0 and (FOLDER / "killed").exists() and not (FOLDER / "has_shrunk").exists():
        time.sleep(0.01)  # the replacement waits until the others have trained without it
    hvd.init()
    pair = hvd.add_process_set([0, 1])
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1), process_set=pair)

    @hvd.elastic.run
    def train(state: Any) -> None:
        state.sizes.append(hvd.size())
        while True:
            if pair.included():
                optimizer.zero_grad()
                model(torch.ones(1)).backward()
                optimizer.step()
                assert model.weight.item() == -state.step - 1, (model.weight, state.step)
            state.step += 1
            state.commit()
            if state.sizes[-2:] == [2, 3]:
                return
            if hvd.size() == 2:
                (FOLDER / "has_shrunk").touch()
            kill_once(0)

    train(hvd.elastic.TorchState(model, optimizer, step=0, sizes=[]))


def commit_memory() -> None:
    """Checks the commits of DDP with 4 MiB of trainable and 16 MiB of frozen parameters."""
    dist.init_process_group("hora")
    torch.manual_seed(0)
    frozen = nn.Linear(4096, 1024, bias=False).requires_grad_(False)
    expected = frozen.weight.clone()
    model = nn.parallel.DistributedDataParallel(nn.Sequential(frozen, nn.Linear(1024, 1024)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    @hvd.elastic.run
    def train(state: Any) -> None:
        assert torch.equal(frozen.weight, expected)
        for _ in range(5):
            model(torch.ones(4096)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            state.commit()
        frozen.weight.zero_()  # the survivor has to restore it
        kill_once(1)
        own, *shared = (os.fstat(int(fd)) for fd in os.environ["HORA_MEMORY_FD"].split(","))
        total = hvd.allreduce(torch.tensor(own.st_size), op=hvd.Sum).item()
        print("MiB", (total + sum(item.st_size for item in shared)) // MIB)

    train(hvd.elastic.TorchState(model, optimizer))


if __name__ == "__main__":
    globals()[sys.argv[2]](*sys.argv[3:])
