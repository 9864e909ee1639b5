"""The functions that the ranks of test_networks.py run."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import socket
import threading
from unittest import mock

import torch
import torch.distributed as dist
from hora._internal.memfd import memfd_create

from support.jobs.waiting import wait_until
from support.network.many_hosts_ranks import allreduce_buckets, check, random_bits, values


def set_variables(variables: dict[str, str]) -> None:
    os.environ.update(variables)


def capture_log() -> None:
    os.dup2(memfd_create("log"), 2)


def read_log() -> str:
    return os.pread(2, 1 << 20, 0).decode()


def forward_port(host: str, port: int) -> None:
    """Forwards a port of the loopback interface to ``host``, as ``ssh -L`` does."""
    listener = socket.create_server(("127.0.0.1", port))

    def copy(source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)

    def connect() -> socket.socket | None:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection((host, port))
        return None

    def serve() -> None:
        while True:
            ends = listener.accept()[0], wait_until(connect, "the store")
            for pair in (ends, ends[::-1]):
                threading.Thread(target=copy, args=pair, daemon=True).start()

    threading.Thread(target=serve, daemon=True).start()


def start_allreduce(count: int) -> None:
    dist.all_reduce(torch.randn(count), async_op=True)


def reset_connections() -> int:
    """Resets the TCP connections of this process, including those to the stores."""
    count = 0
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):
            each = socket.socket(fileno=descriptor)
            try:
                if each.family != socket.AF_UNIX and each.getpeername():
                    # Connecting to the family AF_UNSPEC, which is zero, aborts a connection.
                    count += ctypes.CDLL(None).connect(descriptor, bytes(16), 16) == 0
            finally:
                each.detach()
    return count


def allreduce_during_resets(rounds: int) -> int:
    """Lets the ranks reset their connections in turn. Returns how many this rank has reset."""
    rank, size = dist.get_rank(), dist.get_world_size()
    count = 0
    for index in range(rounds):
        work = dist.all_reduce(tensor := values(rank, 1 << 20), async_op=True)
        if rank == index % size:
            count += reset_connections()
        work.wait()
        check("all_reduce", tensor, sum(values(each, 1 << 20) for each in range(size)))
    allreduce_buckets(1, 1)
    return count


def broadcast_while_modifying(count: int) -> None:
    """Rank 0 keeps flipping one bit of each element while it sends them.

    The transport reads a tensor twice only if it cannot pack it.
    """
    tensor = random_bits(dist.get_rank(), count)
    work = dist.broadcast(tensor, 0, async_op=True)
    while dist.get_rank() == 0 and not work.is_completed():
        tensor.bitwise_xor_(2)
    work.wait()
    assert torch.equal(tensor | 2, random_bits(0, count) | 2)
    allreduce_buckets(1, count)


def bits_of_sums(counts: tuple[int, ...]) -> set[bytes]:
    """Returns the distinct beginnings of the sums of tensors that differ only in their length."""
    pattern = torch.randn(64, generator=torch.Generator().manual_seed(dist.get_rank()))
    tensors = [pattern.repeat(count) for count in counts]
    for tensor in tensors:
        dist.all_reduce(tensor)
    return {part.numpy().tobytes() for tensor in tensors for part in (tensor[:64], tensor[-64:])}


def reduce_bitwise(count: int) -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    bitmaps = [random_bits(each, count // 4).view(torch.uint8) for each in range(size)]
    expected = functools.reduce(torch.bitwise_xor, bitmaps)
    dist.all_reduce(bitmaps[rank], dist.ReduceOp.BXOR)
    assert torch.equal(bitmaps[rank], expected)


def broadcast_and_raise(count: int) -> None:
    """Ends the main thread's work as an uncaught exception does."""
    from hora.torch.distributed import communicator

    dist.broadcast(values(0, count), 0)
    error = ValueError("the loss is NaN")
    with mock.patch.object(communicator, "uncaught_exception", return_value=error):
        communicator._abort_on_uncaught_exception()


def wait_for_the_loss_of(rank: int) -> None:
    with contextlib.suppress(RuntimeError):
        dist.recv(torch.zeros(1), rank)
        raise AssertionError("received a message that was never sent")
