"""The functions that the ranks of test_many_hosts.py run."""

from __future__ import annotations

import os
import re
import resource
import subprocess
from collections import Counter
from pathlib import Path

import hora
import hora.torch as hvd
import numpy as np
import pytest
import torch
import torch.distributed as dist

from benchmarks.cluster.network import find_tool


def values(rank: int, count: int) -> torch.Tensor:
    """Returns a rank's input: integers whose sums are exact in float32."""
    return ((torch.arange(count) * 7 + rank * 13) % 1009).float()


def random_bits(seed: int, count: int) -> torch.Tensor:
    """Returns int32 values that the transport cannot pack, for tests that count bytes."""
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(-(2**31), 2**31, (count,), generator=generator, dtype=torch.int32)


def total(size: int, count: int) -> torch.Tensor:
    period = sum(values(rank, 1009) for rank in range(size))
    return period.repeat(count // 1009 + 1)[:count]


def check(operation: str, actual: torch.Tensor | np.ndarray, expected: torch.Tensor) -> None:
    assert np.array_equal(actual, expected), f"{operation} of {len(expected)} elements is wrong"


def uneven_blocks(rank: int, size: int, count: int) -> tuple[list[torch.Tensor], ...]:
    """Returns what a rank sends to and receives from each rank. Some blocks are empty."""

    def block(source: int, target: int) -> torch.Tensor:
        return values(source * size + target, count * ((source + 2 * target) % 3))

    return [block(rank, peer) for peer in range(size)], [block(peer, rank) for peer in range(size)]


def check_torch_collectives(count: int) -> None:
    """Checks each collective with ``count`` elements per pair of ranks."""
    rank, size = dist.get_rank(), dist.get_world_size()
    root = size - 3
    whole = count * size
    summed = total(size, whole)
    parts = [values(peer, count) for peer in range(size)]

    dist.all_reduce(tensor := values(rank, whole + 1))
    check("all_reduce", tensor, total(size, whole + 1))
    dist.all_reduce(tensor := torch.full((count,), rank), dist.ReduceOp.MAX)
    check("all_reduce with MAX", tensor, torch.full((count,), size - 1))
    dist.broadcast(tensor := values(rank, whole), root)
    check("broadcast", tensor, values(root, whole))
    dist.reduce(tensor := values(rank, whole), root)
    if rank == root:
        check("reduce", tensor, summed)

    dist.all_gather(list((tensor := torch.zeros(whole)).chunk(size)), parts[rank])
    check("all_gather", tensor, torch.cat(parts))
    dist.reduce_scatter(tensor := torch.zeros(count), list(values(rank, whole).chunk(size)))
    check("reduce_scatter", tensor, summed.chunk(size)[rank])
    tensor = torch.zeros(whole)
    dist.gather(parts[rank], list(tensor.chunk(size)) if rank == root else None, root)
    if rank == root:
        check("gather", tensor, torch.cat(parts))
    dist.scatter(tensor := torch.zeros(count), parts if rank == root else None, root)
    check("scatter", tensor, parts[rank])

    sent, received = uneven_blocks(rank, size, count)
    tensor = torch.zeros_like(torch.cat(received))
    dist.all_to_all_single(tensor, torch.cat(sent), [*map(len, received)], [*map(len, sent)])
    check("all_to_all_single", tensor, torch.cat(received))
    send = dist.isend(parts[rank], (rank + 5) % size)
    dist.recv(tensor := torch.zeros(count), (rank - 5) % size)
    send.wait()
    check("recv", tensor, parts[(rank - 5) % size])
    dist.barrier()


def check_subgroup_and_asynchronous_calls() -> None:
    rank, size = dist.get_rank(), dist.get_world_size()
    members = list(range(1, size, 3))
    group = dist.new_group(members)
    tensors = [values(rank, count) for count in (3, 70_000, 500)]
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    if rank in members:
        dist.all_reduce(tensor := values(rank, 100), group=group)
        check("all_reduce in a subgroup", tensor, sum(values(peer, 100) for peer in members))
    for work, tensor in zip(works, tensors, strict=True):
        work.wait()
        check("asynchronous all_reduce", tensor, total(size, len(tensor)))


def check_array_collectives(count: int) -> None:
    """Checks each collective of the NumPy API with about ``count`` elements per pair of ranks."""
    rank, size = hora.rank(), hora.size()
    root = size - 3
    whole = count * size
    own = values(rank, whole).numpy()
    summed = total(size, whole)
    check("allreduce", hora.allreduce(own, op=hora.Sum), summed)
    odd = torch.full((count,), 2 * rank + 1)  # the mean of the first n odd numbers is n
    check(
        "integer average", hora.allreduce(odd.numpy(), op=hora.Average), torch.full_like(odd, size)
    )
    check("broadcast", hora.broadcast(own, root), values(root, whole))
    check("reducescatter", hora.reducescatter(own, op=hora.Sum), summed.chunk(size)[rank])
    parts = [values(peer, count * (peer % 3)) for peer in range(size)]
    check("allgather", hora.allgather(parts[rank].numpy()), torch.cat(parts))
    sent, received = uneven_blocks(rank, size, count)
    output, _ = hora.alltoall(torch.cat(sent).numpy(), splits=[*map(len, sent)])
    check("alltoall", output, torch.cat(received))
    output = hora.alltoall(values(rank, whole * (rank % 3)).numpy())
    parts = [
        values(peer, whole * (peer % 3)).view(size, count * (peer % 3)) for peer in range(size)
    ]
    check("alltoall with equal splits", output, torch.cat([part[rank] for part in parts]))
    hora.barrier()


def check_that_fusion_keeps_the_bits() -> None:
    """Compares each tensor's own allreduce with that of a group, with and without a codec."""
    generator = torch.Generator().manual_seed(hora.rank())
    tensors = [torch.randn(count, generator=generator) for count in (5, 3_000, 300_000)]
    exact = [hvd.allreduce(tensor.double(), op=hvd.Sum).float() for tensor in tensors]
    for codec, tolerance in ((None, 1e-5), (hvd.Int8(feedback=False), 0.2)):
        options = {"op": hvd.Sum} | ({"compression": codec} if codec else {})
        fused = hvd.grouped_allreduce(tensors, **options)
        for tensor, result, expected in zip(tensors, fused, exact, strict=True):
            assert torch.equal(hvd.allreduce(tensor, **options), result)
            torch.testing.assert_close(result, expected, rtol=0, atol=tolerance)


def bytes_sent_by_alltoalls(are_splits_equal: bool) -> Counter[str]:
    """Runs alltoalls that send one element to every other rank."""
    splits = [1 if are_splits_equal or peer != hora.rank() else 2 for peer in range(hora.size())]
    before = bytes_sent_by_address()
    for _ in range(100):
        hora.alltoall(np.ones(sum(splits), np.float32), splits=splits, name="blocks")
    return bytes_sent_by_address() - before


def check_process_set() -> None:
    members = list(range(1, hora.size(), 3))
    subset = hora.add_process_set(members)
    if hora.rank() in members:
        result = hora.allreduce(values(hora.rank(), 100).numpy(), op=hora.Sum, process_set=subset)
        check("allreduce in a process set", result, sum(values(peer, 100) for peer in members))
    hora.remove_process_set(subset)


def initialize_arrays() -> None:
    hora.init()


def allreduce_buckets(buckets: int, count: int) -> None:
    tensors = [values(dist.get_rank(), count) for _ in range(buckets)]
    for work in [dist.all_reduce(tensor, async_op=True) for tensor in tensors]:
        work.wait()
    for tensor in tensors:
        check("all_reduce", tensor, total(dist.get_world_size(), count))


def allreduce_random_bits(buckets: int, count: int) -> None:
    tensors = [random_bits(dist.get_rank(), count) for _ in range(buckets)]
    for work in [dist.all_reduce(tensor, async_op=True) for tensor in tensors]:
        work.wait()
    expected = sum(random_bits(rank, count) for rank in range(dist.get_world_size()))
    for tensor in tensors:
        check("all_reduce", tensor, expected)


def broadcast(count: int, repetitions: int = 1) -> None:
    for index in range(repetitions):
        dist.broadcast(tensor := values(dist.get_rank() + index, count), 0)
        check("broadcast", tensor, values(index, count))


def exchange_in_turn() -> None:
    for source in (0, 1):
        dist.broadcast(torch.ones(1), source)


def use_new_groups(groups: int) -> None:
    for _ in range(groups):
        dist.all_reduce(tensor := torch.ones(1), group=dist.new_group())
        assert tensor.item() == dist.get_world_size()


def opened_connections() -> int:
    """Returns the number of TCP connections that this host has initiated."""
    lines = Path("/proc/self/net/snmp").read_text().splitlines()
    names, counts = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(counts[names.index("ActiveOpens")])


def bytes_sent_by_address() -> Counter[str]:
    """Returns the bytes that the open connections of this host have sent to each other address."""
    listing = subprocess.check_output(
        [find_tool("ss"), "-tinHO", "state", "established"], text=True
    )
    sent: Counter[str] = Counter()
    for line in listing.splitlines():
        addresses = re.findall(r"10\.77\.0\.\d+", line)
        count = re.search(r"bytes_sent:(\d+)", line)
        if len(set(addresses)) == 2 and count:
            sent[addresses[1]] += int(count[1])
    return sent


def check_many_groups_with_few_descriptors() -> None:
    """Uses more groups than this process may open files, then creates unused ones."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
    use_new_groups(110)
    before = len(os.listdir("/proc/self/task"))
    dist.barrier()
    for _ in range(20):
        dist.new_group()
    dist.barrier()
    assert len(os.listdir("/proc/self/task")) == before


def check_that_an_abort_fails_only_its_group() -> None:
    aborted = dist.new_group()
    other = dist.new_group()
    if dist.get_rank() == 3:
        aborted.abort()
    else:
        with pytest.raises(hora.errors.PeerFailedError, match="rank 3 has aborted"):
            dist.all_reduce(torch.ones(1), group=aborted)
    dist.barrier()
    dist.group.WORLD.shutdown()
    dist.all_reduce(tensor := torch.ones(1), group=other)
    assert tensor.item() == other.size()


def check_mismatch_of_the_last_call() -> None:
    """Each rank takes itself for the root, so it only sends, and may return at once."""
    with pytest.raises(hora.errors.MismatchError, match="broadcast #1"):  # noqa: PT012
        dist.broadcast(torch.ones(2), dist.get_rank())
        dist.destroy_process_group()
    dist.destroy_process_group()


def count_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))
