"""CUDA tensors go to a backend of PyTorch. Gloo stands in for NCCL, which the CPU build lacks."""

from __future__ import annotations

import itertools
from datetime import timedelta
from types import SimpleNamespace

import pytest
import simulated_gpu
import torch
import torch.distributed as dist
from hora.torch.distributed import HoraProcessGroup, routing_group, split
from hora.torch.distributed.factory import GlooReplacement, join
from torch._C import _distributed_c10d as c10d
from torch.distributed import batch_isend_irecv
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map

pytestmark = [pytest.mark.any_backend, pytest.mark.usefixtures("world")]
CPU, CUDA = torch.device("cpu"), torch.device("cuda", 0)
TIMEOUT = timedelta(seconds=60)
_numbers = itertools.count()


def create_backend(store, rank, size, options):
    """Stands in for ``ProcessGroupNCCL``."""
    create_backend.options = options
    return dist.ProcessGroupGloo(store, rank, size, TIMEOUT)


create_backend.Options = SimpleNamespace


class DeviceGroup:
    """Stands in for PyTorch's group around NCCL: records calls and runs them on the CPU values."""

    def __init__(self, store, rank, size):
        self.calls, self.batch = [], None
        self.bound_device_id = None
        self._device_types = []
        self._group = dist.ProcessGroup(store, rank, size)

    def _register_backend(self, device, kind, backend):
        self._device_types.append(torch.device(device.type))
        self._group._register_backend(CPU, kind, backend)
        self._group._set_default_backend(kind)

    def _get_backend(self, device):
        return self._group._get_backend(CPU)

    def name(self):
        return self._group.name()

    def barrier(self, opts):
        self.calls.append("barrier")
        return self._get_backend(CPU).barrier()

    def _start_coalescing(self, device):
        self.calls.append("start")
        self.batch = []

    def _end_coalescing(self, device):
        self.calls.append("end")
        works, self.batch = self.batch, None

        def wait():  # unlike Gloo's, NCCL's work can be waited for repeatedly
            while works:
                works.pop().wait()

        return SimpleNamespace(wait=wait)

    def split_group(self, ranks, timeout, opts, name, description):
        self.calls.append("split_group")
        if self._group.rank() not in ranks:
            return None
        store = dist.PrefixStore(name, self._group.get_group_store())
        return create_device_group(store, ranks.index(self._group.rank()), len(ranks))

    def __getattr__(self, method):
        def call(*args, **kwargs):
            self.calls.append(method)
            args = tree_map(lambda each: each.values if hasattr(each, "keeps") else each, args)
            work = getattr(self._group, method)(*args, **kwargs)
            if self.batch is None:
                return work
            return self.batch.append(work)  # like NCCL, returns no work inside a batch

        return call


class Backend(dist.ProcessGroupGloo):
    """Gloo with the attributes of NCCL that decide how it is called."""

    supports_coalescing = True
    options = SimpleNamespace()


def create_device_group(store, rank, size):
    group = DeviceGroup(store, rank, size)
    group.backend = Backend(dist.PrefixStore("cuda", store), rank, size, TIMEOUT)
    group._register_backend(CUDA, dist.ProcessGroup.BackendType.NCCL, group.backend)
    return group


@pytest.fixture(scope="module")
def cuda():
    with simulated_gpu.cuda_tensors(dist.get_rank()) as (_, tensor_class):
        yield tensor_class


@pytest.fixture
def new_group(monkeypatch):
    """Returns a function that creates a "hora" group as a PyTorch build with NCCL would."""
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr(dist, "ProcessGroupNCCL", create_backend, raising=False)
    monkeypatch.setattr(routing_group, "ProcessGroup", DeviceGroup)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 28, 9))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    groups = []

    def create(gpu=None, **options):
        properties = SimpleNamespace(uuid=dist.get_rank() if gpu is None else gpu)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: properties)
        groups.append(dist.new_group(timeout=TIMEOUT, **options))
        return groups[-1]

    yield create
    dist.barrier()
    for group in groups:
        dist.destroy_process_group(group)


def calls_of(group):
    """Returns and forgets the calls that the stand-in has received, without its setup."""
    calls = [] if group.device_group is None else group.device_group.calls
    recorded, calls[:] = [call for call in calls if not call.startswith("_set")], []
    return recorded


def test_cuda_collectives_go_to_nccl_and_cpu_collectives_do_not(cuda, new_group):
    rank, size, options = dist.get_rank(), dist.get_world_size(), SimpleNamespace()
    group = new_group(pg_options=options)
    on_cpu, on_gpu = torch.ones(2), cuda(torch.ones(2))
    dist.all_reduce(on_cpu, group=group)
    dist.barrier(group)
    assert group.device_group is None and group._get_backend(CUDA) is group
    work = dist.all_reduce(on_gpu, group=group, async_op=True)
    assert type(work) is dist.Work and work.wait()  # the backend's own work, not a wrapper
    gathered, local = cuda(torch.empty(size)), cuda(torch.tensor([float(rank)]))
    dist.all_gather_into_tensor(gathered, local, group)
    dist.broadcast(local, 0, group)
    dist.all_reduce(on_cpu, group=group)
    dist.barrier(group)
    first, gather, *others = calls_of(group)
    assert (first, others) == ("allreduce", ["broadcast", "barrier"]) and "gather" in gather
    assert (on_cpu.tolist(), on_gpu.values.tolist()) == ([size**2] * 2, [size] * 2)
    assert (gathered.values.tolist(), local.values.item()) == (list(range(size)), 0)
    assert isinstance(group._get_backend(CUDA), dist.ProcessGroupGloo)
    assert create_backend.options is options and options._timeout == TIMEOUT
    assert options.global_ranks_in_group == list(range(size))
    group.set_timeout(TIMEOUT)
    assert calls_of(group) == ["set_timeout"]


def test_device_id_selects_nccl_but_tracing_does_not(cuda, new_group, monkeypatch):
    group, values, connected = new_group(), cuda(torch.ones(1)), []
    with TorchDispatchMode():
        assert group.device_group_for("allreduce", [[values]]) is None
    assert group.device_group is None
    backend = SimpleNamespace(eager_connect_single_device=connected.append)
    device_group = SimpleNamespace(_get_backend=lambda device: backend)
    monkeypatch.setattr(group, "_nccl_group", lambda: device_group)
    group.eager_connect_single_device(CUDA)
    assert connected == [CUDA]


def test_every_operation_of_a_process_group_is_routed():
    methods = vars(dist.ProcessGroup).items()
    with_tensors = {name for name, method in methods if "Tensor" in (method.__doc__ or "")}
    assert "allreduce" in with_tensors
    assert with_tensors <= vars(routing_group.RoutingProcessGroup).keys()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("case", ["shared GPU", "staged", "several hosts"])
def test_engine_keeps_cuda_tensors_where_it_would_not_use_nccl(cuda, new_group, monkeypatch, case):
    if case == "staged":
        monkeypatch.setenv("HORA_GPU_BACKEND", "staged")
    if case == "several hosts":
        simulated_gpu.place_on_hosts(monkeypatch, dist.get_rank(), dist.get_world_size())
    group = new_group(gpu="shared" if case == "shared GPU" else None)
    values = cuda(torch.ones(2))
    dist.all_reduce(values, group=group)
    assert values.clone().values.tolist() == [group.size()] * 2
    assert exchange_in_a_ring(group, cuda) == (group.rank() - 1) % group.size()
    assert group.device_group is None


@pytest.mark.ranks(2)
def test_nccl_is_used_between_hosts_if_requested(cuda, new_group, monkeypatch):
    monkeypatch.setenv("HORA_GPU_BACKEND", "nccl")
    simulated_gpu.place_on_hosts(monkeypatch, dist.get_rank(), dist.get_world_size())
    group = new_group()
    dist.all_reduce(cuda(torch.ones(2)), group=group)
    assert calls_of(group) == ["allreduce"]


def exchange_in_a_ring(group, cuda, tag=0):
    rank, size, received = group.rank(), group.size(), cuda(torch.zeros(1))
    operations = [
        dist.P2POp(dist.isend, cuda(torch.tensor([float(rank)])), (rank + 1) % size, group, tag),
        dist.P2POp(dist.irecv, received, (rank - 1) % size, group, tag),
    ]
    for work in batch_isend_irecv(operations):
        work.wait()
    return received.values.item()


@pytest.mark.ranks(2)
def test_batch_of_messages_is_coalesced(cuda, new_group):
    group = new_group()
    assert exchange_in_a_ring(group, cuda) == (group.rank() - 1) % group.size()
    assert calls_of(group) == ["start", "send", "recv", "end"]


@pytest.mark.ranks(2)
def test_engine_keeps_what_nccl_lacks(cuda, new_group):
    group = new_group()
    bits = cuda(torch.tensor([1 << group.rank()]))
    dist.all_reduce(bits, dist.ReduceOp.BOR, group)
    assert bits.clone().values.item() == 2 ** group.size() - 1
    assert exchange_in_a_ring(group, cuda, tag=5) == (group.rank() - 1) % group.size()
    assert calls_of(group) == []


@pytest.mark.ranks(2)
def test_first_message_waits_for_no_third_rank(cuda, new_group, monkeypatch):
    group = new_group()
    if group.rank() < 2:
        options = SimpleNamespace(calls=[], _device_types=[], shutdown=lambda: None)
        options.send = options.recv = lambda tensors, peer, tag: options.calls.append(peer)
        monkeypatch.setattr(group, "_create_nccl_group", lambda: options)  # Gloo needs all ranks
        (dist.irecv if group.rank() else dist.isend)(cuda(torch.ones(1)), 1 - group.rank(), group)
        assert options.calls == [1 - group.rank()]


@pytest.fixture
def mixed():
    """A "cpu:gloo,cuda:nccl" group under --replace-gloo."""
    rank, size = dist.get_rank(), dist.get_world_size()
    name = f"mixed {next(_numbers)}"
    store = dist.PrefixStore(name, dist.group.WORLD.get_group_store())
    device_group = create_device_group(store, rank, size)
    device_group.bound_device_id = CUDA
    options = SimpleNamespace(
        group_rank=rank, group_size=size, global_ranks_in_group=[], group_id=name, store=store,
        timeout=TIMEOUT,
    )  # fmt: skip
    group = join(options, GlooReplacement(("cpu",), device_group))
    group._set_group_name(name)
    split._register(group, "cpu:gloo,cuda:nccl", range(size))
    yield group
    dist.barrier()
    dist.destroy_process_group(group)
    assert device_group.calls[-1] == "shutdown"


def test_mixed_group_leaves_the_cuda_backend_untouched(cuda, mixed):
    backend = mixed.device_group._get_backend(CUDA)
    assert mixed._get_backend(CUDA) is backend and mixed._get_backend(CPU).name() == "gloo"
    assert dist.ProcessGroup._get_backend(mixed, CUDA) is backend  # as PyTorch's C++ sees it
    assert [device.type for device in mixed._device_types] == ["cpu", "cuda"]
    assert mixed.name() == "nccl"
    on_cpu, on_gpu = torch.ones(1), cuda(torch.ones(1))
    mixed.allreduce([on_cpu]).wait()
    mixed.allreduce([on_gpu]).wait()
    assert on_cpu.item() == on_gpu.values.item() == mixed.size()
    for device in (CPU, CUDA):
        options = c10d.BarrierOptions()
        options.device = device
        mixed.barrier(opts=options).wait()
    assert calls_of(mixed) == ["allreduce", "barrier"]


@pytest.mark.ranks(2)
def test_mixed_group_coalesces_a_batch_of_messages(cuda, mixed):
    assert exchange_in_a_ring(mixed, cuda) == (mixed.rank() - 1) % mixed.size()
    assert calls_of(mixed) == ["start", "send", "recv", "end"]


@pytest.mark.ranks(2)
def test_mixed_group_splits_both_halves(cuda, mixed):
    """A device mesh splits the default group if that is bound to a device."""
    ranks = list(range(1, mixed.size()))
    part = dist.split_group(mixed, [ranks])
    assert calls_of(mixed) == ["split_group"]  # also on the rank that is left out
    if mixed.rank() == 0:
        assert part is None
        return
    on_cpu, on_gpu = torch.ones(1), cuda(torch.ones(1))
    dist.all_reduce(on_cpu, group=part)
    dist.all_reduce(on_gpu, group=part)
    assert on_cpu.item() == on_gpu.values.item() == len(ranks) and calls_of(part) == ["allreduce"]
    assert (dist.get_backend(part), part.bound_device_id) == ("cpu:gloo,cuda:nccl", CUDA)
    dist.destroy_process_group(part)


def test_operators_of_a_traced_graph_reach_the_device_group(mixed, monkeypatch):
    """A graph calls ``torch.ops.c10d`` with the mixed group. CPU tensors stand in for CUDA's."""
    monkeypatch.setattr(mixed, "device_group_for", lambda *_: mixed.device_group._group)
    values = torch.tensor([float(mixed.rank())])
    _, work = torch.ops.c10d.broadcast_([values], mixed.boxed(), 0, 0, True, -1)
    work.wait()
    assert values.item() == 0 and HoraProcessGroup._get_sequence_number_for_group(mixed) == 0
