"""The features that PyTorch's ProcessGroup provides for hora's backend, as it does for Gloo."""

from __future__ import annotations

import gc
import pickle
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora.errors import StallError
from support.distributed.process_groups import (
    needs_backend_base,
    new_gloo_group,
    new_hora_group,
    new_switched_group,
    place_on_hosts,
)
from support.jobs.waiting import wait_until
from torch._C import _distributed_c10d as c10d
from torch.nn.parallel import DistributedDataParallel

pytestmark = [
    needs_backend_base,
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("Gloo is the reference"),
    pytest.mark.usefixtures("world"),
    pytest.mark.torch_version,
]
each_kind = pytest.mark.parametrize("create", [new_hora_group, new_switched_group])


def records(group, *keys):
    """Returns the entries of ``group`` in PyTorch's flight recorder."""
    trace = pickle.loads(c10d._dump_fr_trace(backend=dist.get_backend(group)))
    entries = (each for each in trace["entries"] if each["process_group"][0] == group.group_name)
    return [tuple(entry[key] for key in keys) for entry in entries]


def count_ranks(group):
    ones = torch.ones(1)
    dist.all_reduce(ones, group=group)
    return ones.item()


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_FR_DUMP_TEMP_FILE", str(tmp_path / "rank_"))
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    for backend in ("gloo", "hora"):  # earlier modules have used the same names of groups
        c10d._reset_fr_trace(backend)


def test_flight_recorder_has_the_entries_of_gloo():
    def observe(group):
        rank, size = group.rank(), group.size()
        dist.all_reduce(torch.ones(2, 3), group=group)
        dist.broadcast(torch.ones(4).int(), 1, group, async_op=True).wait()
        sending = dist.isend(torch.ones(5), (rank + 1) % size, group)
        dist.recv(torch.ones(5), (rank - 1) % size, group)
        sending.wait()
        dist.barrier(group)
        wait_until(lambda: set(records(group, "retired")) == {(True,)}, "the last entry", 30)
        keys = "profiling_name", "collective_seq_id", "p2p_seq_id", "input_sizes", "state"
        return records(group, *keys)

    on_hora = observe(new_switched_group())
    assert len(on_hora) == 5
    assert on_hora == observe(new_gloo_group())


@each_kind
def test_flight_recorder_follows_a_collective_that_has_no_waiter(create):
    group = create()
    if group.rank() == 0:
        dist.all_reduce(torch.ones(1), group=group, async_op=True)
        assert records(group, "state", "retired") == [("scheduled", False)]
    dist.barrier()
    if group.rank() != 0:
        dist.all_reduce(torch.ones(1), group=group, async_op=True)
    wait_until(lambda: records(group, "state") == [("completed",)], "the completion", 30)


@each_kind
def test_flight_recorder_does_not_retire_a_failed_collective(create):
    group = create()
    if group.rank() == 0:
        work = group.allreduce(torch.ones(1), timeout=timedelta(seconds=0.1))
        with pytest.raises(StallError):
            work.wait()
        assert records(group, "state", "retired") == [("scheduled", False)]


@each_kind
def test_nan_check_rejects_an_input(monkeypatch, create):
    monkeypatch.setenv("TORCH_DIST_NAN_CHECK", "1")
    group = create()
    with pytest.raises(RuntimeError, match="NaN"):
        dist.all_reduce(torch.tensor([torch.nan]), group=group)
    assert count_ranks(group) == group.size()


@each_kind
def test_debug_wrapper_compares_the_calls(create):
    level = dist.get_debug_level()
    dist.set_debug_level(dist.DebugLevel.DETAIL)
    try:
        group = create()
    finally:
        dist.set_debug_level(level)
    gc.collect()  # only C++ objects refer to the wrapped backends
    layer = torch.nn.Linear(1, 1, bias=False)
    model = DistributedDataParallel(layer, process_group=group)
    model(torch.tensor([float(group.rank())])).sum().backward()
    assert layer.weight.grad.item() == (group.size() - 1) / 2
    with pytest.raises(RuntimeError, match="Detected mismatch between collectives"):
        dist.all_reduce(torch.ones(1 + group.rank()), group=group)


def test_group_that_replaces_gloo_keeps_its_name_under_ddp():
    group = new_switched_group()
    DistributedDataParallel(torch.nn.Linear(1, 1), process_group=group)
    assert (type(group), group.name()) == (dist.ProcessGroup, "gloo")
    reference = DistributedDataParallel(torch.nn.Linear(1, 1), process_group=new_gloo_group())
    assert reference._get_ddp_logging_data()["backend_name"] == "gloo"


def test_other_backend_of_a_mixed_group_keeps_its_device(monkeypatch):
    monkeypatch.setenv("HORA_REPLACE_GLOO", "0")
    group = dist.new_group(backend="cpu:hora,cuda:gloo")
    assert group.get_backend(torch.device("cpu")).name() == "hora"
    assert type(group.get_backend(torch.device("cuda"))) is dist.ProcessGroupGloo
    assert count_ranks(group) == group.size()


@pytest.mark.ranks(4)
def test_split_that_interleaves_the_hosts_uses_hora(monkeypatch):
    size = dist.get_world_size()
    place_on_hosts(monkeypatch, dist.get_rank(), size)
    ranks = [*range(0, size, 2), *range(1, size, 2)]
    group = dist.split_group(new_switched_group(), [ranks])
    gathered = torch.empty(size)
    assert type(dist.get_backend_impl(group)).__module__.startswith("hora.")
    dist.all_gather_single(gathered, torch.tensor([float(dist.get_rank())]), group)
    assert gathered.tolist() == ranks
