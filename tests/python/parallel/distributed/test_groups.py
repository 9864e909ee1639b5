"""The lifecycle of torch.distributed groups, and timeouts of point-to-point operations."""

from __future__ import annotations

import gc
import os
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from hora.errors import HoraError, StallError, UsageError
from hora.membership.topology import protect_key
from hora.torch.distributed import HoraProcessGroup, join
from hora.torch.distributed.communicator import GroupSpec
from support.distributed.process_groups import legacy_only, place_on_hosts

pytestmark = [pytest.mark.usefixtures("world"), pytest.mark.torch_version]
TIMEOUT = timedelta(seconds=60)


def store_named(name):
    return dist.PrefixStore(name, dist.group.WORLD.get_group_store())


def spec_with(store, key=None, timeout_s=60):
    return GroupSpec(dist.get_rank(), tuple(range(dist.get_world_size())), store, timeout_s, key)


def count_ranks(group):
    ones = torch.ones(1)
    group.allreduce([ones]).wait()
    return ones.item()


def descriptors():
    gc.collect()
    return len(os.listdir("/proc/self/fd"))


@pytest.mark.depends_on_size
@pytest.mark.parametrize("on_several_hosts", [False, True])
def test_destroyed_groups_leave_no_descriptor(monkeypatch, on_several_hosts):
    if on_several_hosts:
        place_on_hosts(monkeypatch, dist.get_rank(), dist.get_world_size())

    def use_a_group():
        group = dist.new_group()
        assert count_ranks(group) == group.size()
        dist.barrier()
        dist.destroy_process_group(group)

    use_a_group()
    before = descriptors()
    use_a_group()
    assert descriptors() <= before


@pytest.mark.ranks(2)
def test_failed_rendezvous_leaves_no_descriptor(monkeypatch):
    monkeypatch.setenv("HORA_WINDOW_BYTES", "invalid")  # fails after rank 0 has opened its socket
    before = descriptors()
    with pytest.raises(HoraError):
        HoraProcessGroup(spec_with(store_named("failed"), timeout_s=0.5))
    assert descriptors() <= before


@pytest.mark.depends_on_size
def test_unused_group_holds_at_most_a_megabyte(hvd):
    def proportional_bytes():
        dist.barrier()
        fields = Path("/proc/self/smaps_rollup").read_text().split()
        dist.barrier()
        # Pss_File is left out: it changes when other processes that map PyTorch start or exit.
        return 1024 * sum(int(fields[fields.index(key) + 1]) for key in ("Pss_Anon:", "Pss_Shmem:"))

    groups = [dist.new_group()]
    before = proportional_bytes()
    groups += [dist.new_group() for _ in range(8)]
    of_all_ranks = hvd.allreduce(torch.tensor(proportional_bytes() - before), op=hvd.Sum).item()
    for group in groups:
        dist.destroy_process_group(group)
    assert of_all_ranks / 8 <= 1e6


@pytest.mark.depends_on_size
@pytest.mark.ranks(2)
def test_split_group_after_uneven_subgroups():
    rank, size = dist.get_rank(), dist.get_world_size()
    first = dist.split_group(split_ranks=[[0]])
    everyone = dist.split_group(split_ranks=[list(range(size))], timeout=TIMEOUT)
    assert count_ranks(everyone) == size
    halves = [list(range(size // 2)), list(range(size // 2, size))]
    half = dist.split_group(everyone, halves)
    assert dist.get_process_group_ranks(half) == halves[rank >= size // 2]
    assert dist.get_backend(half) == "hora" and count_ranks(half) == half.size()
    unregistered = everyone.split_group(halves[rank >= size // 2])  # both halves have one name
    assert count_ranks(unregistered) == half.size()
    dist.barrier()
    unregistered.shutdown()
    for group in (everyone, half, *([first] if rank == 0 else [])):
        dist.destroy_process_group(group)


@legacy_only
@pytest.mark.parametrize("splits", [[[0, 0]], [[0], [0]], [[0], []], [[0, 99]]])
def test_invalid_split_is_rejected(splits):
    with pytest.raises(UsageError, match=r"split_group: invalid split_ranks \[\[0"):
        dist.split_group(split_ranks=splits)


def test_ddp_trains_on_a_group_that_is_named_gloo():
    group = HoraProcessGroup(replace(spec_with(store_named("named gloo")), backend="gloo"))
    assert group.name() == group.options.backend == "gloo"
    layer = torch.nn.Linear(1, 1, bias=False)
    model = torch.nn.parallel.DistributedDataParallel(layer, process_group=group)
    model(torch.tensor([float(group.rank())])).sum().backward()
    assert layer.weight.grad.item() == (group.size() - 1) / 2
    dist.barrier()
    group.shutdown()


class BasicStore(dist.Store):
    """A custom store without check, compare_set and delete_key."""

    def __init__(self, store):
        super().__init__()
        self._store = store

    def set(self, key, value):
        self._store.set(key, value)

    def get(self, key):
        return self._store.get(key)

    def add(self, key, amount):
        return self._store.add(key, amount)


def test_custom_store_needs_only_the_basic_methods():
    store = BasicStore(store_named("basic"))
    options = SimpleNamespace(
        group_rank=dist.get_rank(),
        group_size=dist.get_world_size(),
        global_ranks_in_group=[],
        group_id="basic",
        store=dist.PrefixStore("0/", store),
        timeout=TIMEOUT,
    )
    for _ in range(2):  # the second group finds the keys of the first
        group = join(options)
        assert count_ranks(group) == group.size()
        dist.barrier()
        group.shutdown()


@pytest.mark.depends_on_size
@pytest.mark.parametrize("ranks_with_a_key", [[0], [1], [0, 1]])
def test_ranks_of_different_launchers_form_a_group(monkeypatch, ranks_with_a_key):
    """Each rank has the variables of another torchrun, and some the key of another horarun."""
    rank = dist.get_rank()
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", f"job {rank}")
    monkeypatch.setenv("GROUP_WORLD_SIZE", str(rank + 1))
    key = protect_key(bytes([rank]) * 32) if rank in ranks_with_a_key else None
    group = HoraProcessGroup(spec_with(store_named(f"launchers {ranks_with_a_key}"), key))
    assert count_ranks(group) == group.size()
    dist.barrier()
    group.shutdown()


@pytest.fixture
def impatient():
    """A group whose operations time out quickly until the test sets another timeout."""
    group = dist.new_group()
    group.set_timeout(timedelta(seconds=0.05))
    yield group
    dist.barrier()
    dist.destroy_process_group(group)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("source", [0, None])
def test_timed_out_recv_does_not_take_the_next_message(impatient, source):
    abandoned = torch.zeros(1)
    again = torch.zeros(1)
    if impatient.rank() == 1:
        with pytest.raises(StallError, match="recv timed out: no message with tag 0"):
            dist.recv(abandoned, source, impatient)
    impatient.set_timeout(TIMEOUT)
    dist.barrier()
    if impatient.rank() == 0:
        for number in (1.0, 2.0):
            dist.send(torch.tensor([number]), 1, impatient)
    elif impatient.rank() == 1:
        dist.recv(again, source, impatient)
        assert (abandoned.item(), again.item()) == (0, 1)


@pytest.mark.ranks(2)
def test_recv_is_refused_while_a_timed_out_wait_is_unresolved():
    first, second = torch.zeros(1), torch.zeros(1)
    if dist.get_rank() == 1:
        work = dist.irecv(first, 0)
        with pytest.raises(TimeoutError):
            work.wait(timedelta(seconds=0.01))
        with pytest.raises(UsageError, match="an earlier irecv with tag 0 has timed out"):
            dist.recv(second, 0)
    dist.barrier()
    if dist.get_rank() == 0:
        for number in (1.0, 2.0):
            dist.send(torch.tensor([number]), 1)
    elif dist.get_rank() == 1:
        work.wait()
        dist.recv(second, 0)
        assert (first.item(), second.item()) == (1, 2)


@pytest.mark.ranks(2)
def test_timed_out_send_is_not_delivered(impatient):
    large = torch.ones(1 << 18)
    if impatient.rank() == 0:
        for _ in range(2):
            with pytest.raises(StallError, match=r"send timed out: rank 1 .* create a new group"):
                dist.send(large, 1, impatient)
    dist.barrier()
    if impatient.rank() == 1:
        with pytest.raises(HoraError, match="rank 0"):
            dist.recv(large, 0, impatient)


@pytest.mark.ranks(2)
def test_sparse_message_is_rejected():
    backend = dist.group.WORLD._get_backend(torch.device("cpu"))
    peer = (dist.get_rank() + 1) % dist.get_world_size()
    with pytest.raises(UsageError, match=r"send: the layout torch\.sparse_coo is unsupported"):
        backend.send([torch.ones(2).to_sparse()], peer, 0)
