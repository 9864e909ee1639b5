"""Compares the groups that replace Gloo's, also those that a program builds, with Gloo."""

from __future__ import annotations

import gc
import itertools
import os
import threading
import weakref
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from hora.errors import HoraError, ShutDownError, UsageError
from hora.torch.distributed import collectives
from hora.torch_patches import replace_gloo
from support.distributed.process_groups import TIMEOUT, new_gloo_group, new_switched_group
from torch._C import _distributed_c10d as c10d
from torch.distributed import ProcessGroup, ProcessGroupGloo
from torch.nn.parallel import DistributedDataParallel

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.cpu_only("Gloo is the reference"),
    pytest.mark.usefixtures("world"),
    pytest.mark.torch_version,
]

CPU = torch.device("cpu")
CUDA = torch.device("cuda")
GLOO = ProcessGroup.BackendType.GLOO
_numbers = itertools.count()


def new_store():
    return dist.PrefixStore(f"parity/{next(_numbers)}", dist.group.WORLD.get_group_store())


def construct(*args, on_hora=True, **kwargs):
    """Calls ``ProcessGroupGloo`` for all ranks."""
    replace_gloo.install()
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "lo")
    switch = str(int(on_hora))
    with mock.patch.dict(os.environ, HORA_REPLACE_GLOO=switch, GLOO_SOCKET_IFNAME=interface):
        size = dist.get_world_size()
        backend = ProcessGroupGloo(new_store(), dist.get_rank(), size, *args, **kwargs)
    assert isinstance(backend, ProcessGroupGloo)
    assert (type(backend) is not ProcessGroupGloo) == on_hora
    return backend


def assemble(on_hora=True):
    """Builds a group as vLLM and torchft do."""
    group = ProcessGroup(new_store(), dist.get_rank(), dist.get_world_size())
    backend = construct(timeout=TIMEOUT, on_hora=on_hora)
    group._set_default_backend(GLOO)
    backend._set_sequence_number_for_group()
    group._register_backend(CPU, GLOO, backend)
    return group


def own(*shape):
    return torch.full(shape, dist.get_rank() + 1.0)


def total():
    return sum(range(1, dist.get_world_size() + 1))


def added_up(group):
    tensor = own(1)
    dist.all_reduce(tensor, group=group)
    return tensor.item()


def blanks(count, *shape):
    return [torch.zeros(shape) for _ in range(count)]


def listed(value):
    return value.tolist() if isinstance(value, torch.Tensor) else [listed(item) for item in value]


def new_model(group):
    torch.manual_seed(0)
    layers = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    return DistributedDataParallel(layers, process_group=group)


def batch():
    return torch.rand(4, 3, generator=torch.Generator().manual_seed(dist.get_rank()))


def gradients(model):
    for _ in range(3):  # DDP rebuilds its buckets in the second step
        model.zero_grad()
        model(batch()).pow(3).sum().backward()
    return [parameter.grad for parameter in model.parameters()]


@pytest.fixture(scope="module")
def references():
    return {"switched": new_gloo_group(), "assembled": assemble(on_hora=False)}


@pytest.fixture(params=["switched", "assembled"])
def groups(request, references):
    """A group of hora, and the same kind of group on Gloo."""
    group = new_switched_group() if request.param == "switched" else assemble()
    yield group, references[request.param]
    dist.barrier()
    dist.destroy_process_group(group) if request.param == "switched" else group.shutdown()


# --- Futures and DDP -----------------------------------------------------------------------------

CALLS = {
    "allreduce": lambda size: ([own(2), own(2)],),
    "allreduce_coalesced": lambda size: ([own(2), own(3)],),
    "broadcast": lambda size: ([own(2)],),
    "allgather": lambda size: ([blanks(size, 2)], [own(2)]),
    "allgather of two": lambda size: ([blanks(2 * size, 1) for _ in "ab"], [own(1), -own(1)]),
    "_allgather_base": lambda size: (torch.zeros(2 * size, 3), own(2, 3)),
    "allgather_coalesced": lambda size: ([blanks(2, 3) for _ in range(size)], [own(3), -own(3)]),
    "allgather_into_tensor_coalesced": lambda size: (blanks(3, 2 * size), [own(2)] * 3),
    "alltoall_base": lambda size: (torch.zeros(size), own(size), [], []),
    "barrier": lambda size: (),
}


def test_futures_have_the_values_of_gloo(groups):
    for name, arguments in CALLS.items():
        works = [getattr(each, name.split()[0])(*arguments(each.size())) for each in groups]
        on_hora, on_gloo = (listed(work.get_future().wait()) for work in works)
        assert on_hora == on_gloo, name


def test_lists_of_different_tensors_are_rejected_as_on_gloo(groups):
    size = dist.get_world_size()
    mixed = [own(1), own(1).double()]
    for method, arguments in [
        ("broadcast", [mixed]),
        ("broadcast", [[own(1), own(2)]]),
        ("allgather", [[], []]),
        ("allgather", [[blanks(2 * size, 1) for _ in mixed], mixed]),
        ("allreduce", [[own(1).to_sparse(), own(2).to_sparse()]]),
    ]:
        with pytest.raises(UsageError, match=r"tensors of one call differ|inputs is empty"):
            getattr(groups[0]._get_backend(CPU), method)(*arguments)
        with pytest.raises(RuntimeError):
            getattr(groups[1], method)(*arguments)


@pytest.mark.parametrize("hook", [None, "ALLREDUCE", "FP16_COMPRESS"])
def test_ddp_gives_the_gradients_of_gloo(groups, hook):
    models = [new_model(group) for group in groups]
    for model in models if hook else ():
        model._register_builtin_comm_hook(getattr(dist.BuiltinCommHookType, hook))
    before = groups[0]._get_sequence_number_for_group()
    registered = c10d._get_work_registry_size()  # other tests leave works that they never wait for
    on_hora, on_gloo = map(gradients, models)
    tolerance = 0 if dist.get_world_size() == 2 else 1e-2  # the order of additions differs
    torch.testing.assert_close(on_hora, on_gloo, rtol=tolerance, atol=tolerance)
    assert groups[0]._get_sequence_number_for_group() > before
    assert c10d._get_work_registry_size() == registered
    assert len({model._get_ddp_logging_data().get("comm_hook") for model in models}) == 1


def test_builtin_fp16_hook_works_on_a_rank_that_has_joined(switched, gloo):
    def train(group):
        layer = torch.nn.Linear(1, 1, bias=False)
        model = DistributedDataParallel(layer, process_group=group)
        model._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
        with model.join():
            for _ in range(1 + (dist.get_rank() == 1)):
                model(torch.full((1,), float(group.size()))).sum().backward()
        return layer.weight.grad.item()

    assert train(switched) == train(gloo)


# --- The backend object --------------------------------------------------------------------------


def test_backend_has_every_attribute_of_gloo(groups):
    backend, reference = (group._get_backend(CPU) for group in groups)
    assert isinstance(backend, ProcessGroupGloo)
    assert backend is groups[0]._get_backend(CPU)
    missing = []
    for name in dir(reference):
        try:
            getattr(backend, name)
        except AttributeError:
            missing.append(name)
        except RuntimeError:
            with pytest.raises(RuntimeError):
                getattr(reference, name)
    assert missing == []


def test_backend_splits(groups):
    backend = groups[0]._get_backend(CPU)
    ranks = range(dist.get_world_size())
    assert added_up(backend.split(new_store(), ranks, backend.options)) == total()


def test_backend_keeps_its_options(groups):
    def observe(group):
        backend = group._get_backend(CPU)
        backend.options._timeout = timedelta(seconds=200)
        timeouts = [backend.options._timeout]
        for timeout in (timedelta(seconds=300), TIMEOUT):
            backend._set_default_timeout(timeout)
            timeouts.append(backend.options._timeout)
        options = backend.options
        return timeouts, type(options), options.backend, options._threads, backend.name()

    assert observe(groups[0]) == observe(groups[1])
    backend = groups[0]._get_backend(CPU)
    backend._set_default_timeout(timedelta(milliseconds=10))
    with pytest.raises(RuntimeError, match=r"0\.01 s"):
        backend.recv_anysource([own(1)], 0).wait()


def test_group_has_no_backend_for_other_devices():
    replace_gloo.install()
    with mock.patch.dict(os.environ, HORA_REPLACE_GLOO="1"):
        group = dist.new_group(backend="cpu:gloo")
    for each in (group, assemble()):
        with pytest.raises(RuntimeError, match="No backend type associated with device type cuda"):
            each._get_backend(CUDA)
    dist.destroy_process_group(group)


# --- After destroy_process_group -----------------------------------------------------------------


def test_ddp_model_works_after_its_group_is_destroyed(references):
    def evaluate(group):
        model = new_model(group)
        gradients(model)
        dist.destroy_process_group(group)
        with torch.no_grad():  # broadcasts the buffers of rank 0
            return model.eval()(torch.ones(1, 3)), added_up(group)

    group = new_switched_group()
    # Gloo can deadlock on the GIL if a group is freed right after an operation.
    references["destroyed"] = new_gloo_group()
    torch.testing.assert_close(evaluate(group), evaluate(references["destroyed"]))
    assert group._get_backend(CPU).options._timeout == TIMEOUT


def test_rank_that_alone_uses_a_destroyed_group_gets_an_error(monkeypatch):
    monkeypatch.setattr(collectives, "_RECONNECT_TIMEOUT_S", 0.1)
    group = new_switched_group()
    dist.destroy_process_group(group)
    if dist.get_rank() == 0:
        with pytest.raises(ShutDownError, match=r"after destroy_process_group.*missing ranks: \[1"):
            group.barrier()
    dist.barrier()


# --- Groups that the program builds --------------------------------------------------------------


def test_constructor_takes_a_timeout_or_options():
    options = ProcessGroupGloo._Options()
    options._timeout = 50.0
    options._threads = 8
    options._devices = [ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    timeouts = []
    for args, kwargs in [((), {}), ((TIMEOUT,), {}), ((options,), {}), ((), {"options": options})]:
        backend = construct(*args, **kwargs)
        assert added_up(backend) == total()
        timeouts.append(backend.options._timeout.total_seconds())
    assert timeouts == [1800, TIMEOUT.total_seconds(), 50, 50]
    assert backend.options is options


def test_constructor_takes_the_options_of_a_backend():
    options = new_switched_group()._get_backend(torch.device("cpu")).options
    assert added_up(construct(options)) == total()
    assert [type(device) for device in options._devices] == [ProcessGroupGloo.Device]
    assert added_up(construct(options)) == total()


def test_constructor_rejects_what_gloo_rejects():
    with pytest.raises(TypeError, match="incompatible constructor arguments"):
        construct(limit=TIMEOUT)
    with pytest.raises(RuntimeError, match=r"No device\(s\) specified"):
        construct(ProcessGroupGloo._Options())


def test_assembled_group_acts_like_gloo(references):
    def observe(group):
        rank, size = group.rank(), group.size()
        objects = [None] * size
        received = torch.zeros(1)
        dist.all_gather_object(objects, {"rank": rank}, group)
        work = group.recv_anysource([received], 3)
        group.send([own(1)], (rank + 1) % size, 3).wait()
        work.wait()
        dist.barrier(group)
        group.monitored_barrier(TIMEOUT)
        group._set_group_name(f"assembled {next(_numbers)}")
        c10d._register_process_group(group.group_name, group)
        functional = torch.ops._c10d_functional
        largest = functional.wait_tensor(functional.all_reduce(own(2), "max", group.group_name))
        c10d._unregister_process_group(group.group_name)
        names = group.name(), group._device_types, type(group)
        return objects, listed([received, largest]), work._source_rank(), added_up(group), names

    assert observe(assemble()) == observe(references["assembled"])


def test_assembled_group_leaves_other_devices_to_their_backend():
    group = assemble()
    other = construct(on_hora=False)
    group._register_backend(CUDA, ProcessGroup.BackendType.NCCL, other)
    assert group._get_backend(CUDA) is other
    assert sorted(group._device_types, key=str) == [CPU, CUDA]
    group.set_timeout(timedelta(seconds=77))
    for device in (CPU, CUDA):
        assert group._get_backend(device).options._timeout == timedelta(seconds=77)
    assert added_up(group) == total()
    dist.barrier(group)
    assert other._get_sequence_number_for_group() == 0


@pytest.mark.parametrize("ending", ["abort", "free"])
def test_rank_that_gives_up_an_assembled_group_fails_only_later_operations(ending):
    """torchft does this to form the group again."""
    group = assemble()
    tensor = own(1)
    if dist.get_rank() == 0:
        group.broadcast([tensor]).wait()
        group.abort() if ending == "abort" else None
        del group
    else:
        group.broadcast([tensor]).wait()
        with pytest.raises(HoraError, match="rank 0"):
            group.allreduce([own(1)]).wait()
    assert tensor.item() == 1
    dist.barrier()


def test_freed_group_leaves_no_thread():
    gc.collect()
    before = set(threading.enumerate())
    group = assemble()
    future = group.allreduce([own(100_000)]).get_future()
    future.wait()
    backend = weakref.ref(group._get_backend(CPU))
    started = set(threading.enumerate()) - before
    dist.barrier()
    del group
    assert backend() is None
    for thread in started:
        thread.join(TIMEOUT.total_seconds())
        assert not thread.is_alive()
