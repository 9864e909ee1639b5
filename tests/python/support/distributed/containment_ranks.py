"""The functions that the ranks of test_containment.py run."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any
from unittest import mock

import hora
import numpy as np
import pytest
import torch
import torch.distributed as dist
from hora.torch.distributed import communicator

_groups: dict[tuple[int, ...], Any] = {}  # by their ranks
_sets: dict[tuple[int, ...], Any] = {}
_works: list[Any] = []


def join_groups(backend: str, subgroups: list[tuple[int, ...]]) -> None:
    dist.init_process_group(backend, timeout=timedelta(seconds=60))
    _groups.update({ranks: dist.new_group(ranks) for ranks in subgroups})
    dist.barrier()


def join_sets(subsets: list[tuple[int, ...]]) -> None:
    hora.init()
    _sets.update({ranks: hora.add_process_set(ranks) for ranks in subsets})
    hora.barrier()


def outcome_of(function: Any, *args: Any) -> Any:
    """Returns the result of a call, or the text of its error."""
    try:
        return function(*args)
    except RuntimeError as error:
        return f"{type(error).__name__}: {error}"


def sum_in_group(ranks: tuple[int, ...] | None = None) -> int:
    dist.all_reduce(tensor := torch.ones(1), group=ranks and _groups[ranks])
    return int(tensor)


def sum_in_set(ranks: tuple[int, ...] | None = None) -> int:
    subset = _sets[ranks] if ranks else hora.global_process_set
    return int(hora.allreduce(np.ones(1), op=hora.Sum, process_set=subset)[0])


def shut_down_or_sum_in_set(ranks: tuple[int, ...]) -> Any:
    return hora.shutdown() if hora.rank() == ranks[0] else outcome_of(sum_in_set, ranks)


def send(to: int) -> None:
    dist.send(torch.full((1,), dist.get_rank()), to)


def receive(source: int | None) -> int:
    dist.recv(tensor := torch.full((1,), -1), source)
    return int(tensor)


def post_receive(source: int | None) -> None:
    _works.append((dist.irecv(tensor := torch.full((1,), -1), source), tensor))


def finish_receive() -> int:
    work, tensor = _works.pop()
    work.wait()
    return int(tensor)


def exchange_in_ring(ranks: list[int]) -> None:
    index = ranks.index(dist.get_rank())
    to = ranks[(index + 1) % len(ranks)]
    source = ranks[index - 1]
    for count in (1, 1_000_000):
        received = torch.zeros(count)
        work = dist.isend(torch.full((count,), dist.get_rank() + 1.0), to, tag=1)
        dist.recv(received, source, tag=1)
        work.wait()
        assert received.unique().tolist() == [source + 1]


def end_with_exception() -> None:
    """Does what an uncaught exception does, except that the process stays alive."""
    with mock.patch.object(communicator, "uncaught_exception", return_value=ValueError("no data")):
        communicator._abort_on_uncaught_exception()


def leave_with_a_pending_call() -> None:
    _works.append(dist.barrier(async_op=True))
    dist.destroy_process_group()


def abort() -> None:
    dist.group.WORLD.abort()


def receive_shorter_messages() -> None:
    """Rank 1 receives the tags in reverse order, so that it has buffered some messages."""
    counts = list(enumerate([3, 1, 500_000, 0, 2]))
    if dist.get_rank() == 0:
        for work in [dist.isend(torch.ones(count), 1, tag=tag) for tag, count in counts]:
            work.wait()
        return
    for tag, count in reversed(counts):
        dist.recv(tensor := torch.full((count + 5,), 7.0), 0, tag=tag)
        assert tensor.sum() == count + 5 * 7 and tensor[count:].tolist() == [7] * 5


def start_calls_in_opposite_orders(calls: int) -> None:
    groups = [dist.group.WORLD, _groups[0, 1]][:: 1 if dist.get_rank() == 0 else -1]
    tensors = [torch.full((1,), float(index)) for _ in groups for index in range(calls)]
    works = [
        dist.all_reduce(tensor, group=groups[index // calls], async_op=True)
        for index, tensor in enumerate(tensors)
    ]
    for work in works:
        work.wait()
    assert torch.cat(tensors).tolist() == [2 * index for index in range(calls)] * 2


def start_calls_with_a_mismatch(calls: int, wrong: int) -> None:
    """Starts the calls of a new group, of which number ``wrong`` differs between the ranks."""
    group = dist.new_group()
    for number in range(1, calls + 1):
        if number == wrong:
            _works.append(
                dist.all_reduce(torch.ones(1 + dist.get_rank()), group=group, async_op=True)
            )
        else:
            _works.append(dist.barrier(group, async_op=True))


def check_the_mismatch(wrong: int) -> None:
    _works[-1].wait()
    with pytest.raises(hora.errors.MismatchError, match=f"^all_reduce #{wrong}:"):
        _works[wrong - 1].wait()
    _works.clear()


def send_ahead_of_a_slow_receiver(sender: int, then: str) -> None:
    """The receiver takes longer than the timeout for all messages, but not for any one of them."""
    group, other = (dist.new_group(timeout=timedelta(seconds=1.5)) for _ in range(2))
    dist.barrier()
    is_sender = dist.get_rank() == sender
    peer = 1 - dist.get_rank()
    for _ in range(20):
        if is_sender:
            dist.send(torch.ones(1), peer, group)
        else:
            time.sleep(0.11)
            dist.recv(torch.ones(1), peer, group)
    if then == "recv":
        (dist.recv if is_sender else dist.send)(torch.ones(1), peer, group)
    else:
        dist.all_reduce(torch.ones(1), group=other if then == "other group" else group)


def keep_sending_during_a_stall() -> None:
    """Rank 1 receives every message of rank 0, but never joins its collective."""
    group = dist.new_group(timeout=timedelta(seconds=0.5))
    is_over = torch.zeros(1)
    if dist.get_rank() == 1:
        while not is_over:
            dist.recv(is_over, 0)
        return
    work = dist.all_reduce(torch.ones(1), group=group, async_op=True)
    while not is_over:
        dist.send(is_over.fill_(work.is_completed()), 1)
    with pytest.raises(hora.errors.StallError, match="rank 1 never submitted"):
        work.wait()
