"""Three ranks that hang in one way after another, and check the errors that they get."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from datetime import timedelta
from functools import partial

import hora.torch as hvd
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

TIMEOUT = timedelta(seconds=2)
UNEVEN = "the ranks have uneven batch counts: make them equal, or "


@contextlib.contextmanager
def step(name: str) -> Iterator[None]:
    """Starts on all ranks together. Each rank sets a key of the store when it has finished."""
    store = dist.distributed_c10d._get_default_store()
    dist.barrier()
    yield
    store.set(f"{name} {dist.get_rank()}", "")
    dist.barrier()


def pair(ranks: list[int], description: str) -> dist.ProcessGroup:
    return dist.new_group(ranks, timeout=TIMEOUT, group_desc=description)


def cycle_across_groups(rank: int) -> None:
    groups = [pair([0, 1], "tensor"), pair([1, 2], "pipeline"), pair([0, 2], "expert")]
    own = f"in group '{groups[rank].group_name}' ({groups[rank].group_desc})"
    cycle = (
        r"Rank 0 waits for rank 1 in all_reduce #1 in group '\w+' \(tensor\)\. "
        r"Rank 1 waits for rank 2 in recv in group '\w+' \(pipeline\)\. "
        r"Rank 2 waits for rank 0 in all_reduce #1 in group '\w+' \(expert\)\. "
        r".*anks 0-2 .*wait for each other"
    )
    call = partial(dist.recv, src=2) if rank == 1 else dist.all_reduce
    with step("cycle"), pytest.raises(RuntimeError, match=cycle) as error:
        call(torch.ones(1), group=groups[rank])
    assert own in str(error.value).partition("Rank 0 waits")[0]


def ddp_waits_for_a_rank_that_has_finished(rank: int) -> None:
    group = dist.new_group()
    model = DistributedDataParallel(torch.nn.Linear(1, 1), process_group=group)
    dist.distributed_c10d._set_pg_timeout(TIMEOUT, group)
    expected = rf"Rank 1 on \S+ is not waiting .* at \S+hang_ranks.py:\d+.*{UNEVEN}run .* join\(\)"
    with step("idle"):
        for _ in range(rank != 1):
            with pytest.raises(RuntimeError, match=expected):
                model(torch.ones(1)).sum().backward()
        if rank == 1:
            dist.distributed_c10d._get_default_store().wait(["idle 0", "idle 2"])


def ddp_meets_another_call(rank: int) -> None:
    model = DistributedDataParallel(
        torch.nn.Linear(1, 1), process_group=(group := dist.new_group())
    )
    call = partial(dist.barrier, group) if rank == 2 else model(torch.ones(1)).sum().backward
    with step("mismatch"), pytest.raises(RuntimeError, match="ranks disagree") as error:
        call()
    assert ("was reducing gradients. Find the other call" in str(error.value)) == (rank != 2)
    assert UNEVEN not in str(error.value)


def ddp_evaluates_on_one_rank(rank: int) -> None:
    model = DistributedDataParallel(
        torch.nn.BatchNorm1d(1), process_group=(group := dist.new_group())
    )
    call = partial(model.eval(), torch.ones(2, 1)) if rank == 0 else partial(dist.barrier, group)
    with step("evaluation"), torch.no_grad(), pytest.raises(RuntimeError) as error:
        call()
    assert ("call model.module" in str(error.value)) == (rank == 0), error.value
    assert "reducing gradients" not in str(error.value)


def optimizer_waits_for_a_rank_that_has_shut_down(rank: int) -> None:
    hvd.init()
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

    def train() -> None:
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()

    train()
    with step("shutdown"):
        if rank != 2:
            with pytest.raises(RuntimeError, match=rf"{UNEVEN}call hvd\.join\(\) after the loop"):
                train()
        hvd.shutdown()


def one_rank_reads_through_the_optimizer(rank: int) -> None:
    os.environ["HORA_STALL_ABORT_SECONDS"] = str(TIMEOUT.seconds)
    os.environ["HORA_STALL_WARNING_SECONDS"] = "1"
    hvd.init()
    model = torch.nn.Linear(1, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    model(torch.ones(1)).sum().backward()
    call = partial(list, optimizer.param_groups[0]["params"]) if rank == 0 else hvd.barrier
    expected = 'Rank 0 reads through its optimizer. Iterating over "params" .* reduces'
    with step("read"), pytest.raises(hvd.StallError, match=expected):
        call()
    hvd.shutdown()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    cycle_across_groups(dist.get_rank())
    ddp_waits_for_a_rank_that_has_finished(dist.get_rank())
    ddp_meets_another_call(dist.get_rank())
    ddp_evaluates_on_one_rank(dist.get_rank())
    optimizer_waits_for_a_rank_that_has_shut_down(dist.get_rank())
    one_rank_reads_through_the_optimizer(dist.get_rank())
