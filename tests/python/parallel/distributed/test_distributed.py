"""The torch.distributed backend: collectives, subgroups, point-to-point, DDP and FSDP."""

from __future__ import annotations

import copy
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora.errors import MismatchError, StallError, UsageError
from hora.torch.distributed.collectives import backend_of
from support.distributed.process_groups import (
    IS_LEGACY,
    legacy_only,
    needs_backend_base,
    negotiates_first,
)
from support.operations.rank_values import seeded
from torch._C import _distributed_c10d as c10d
from torch.distributed import ReduceOp, _functional_collectives, distributed_c10d

pytestmark = [pytest.mark.usefixtures("world"), pytest.mark.torch_version]


@pytest.fixture
def rank():
    return dist.get_rank()


@pytest.fixture
def size():
    return dist.get_world_size()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int64, torch.uint8]
)
@pytest.mark.parametrize("op", ["SUM", "AVG", "PRODUCT", "MIN", "MAX"])
def test_every_reduction(rank, size, op, dtype):
    values = torch.full((2, 3), rank % 2 + 1.0).to(dtype)
    dist.all_reduce(values, op=getattr(ReduceOp, op))
    ones = (size + 1) // 2
    twos = size // 2
    total = ones + 2 * twos
    average = total / size if dtype.is_floating_point else total // size
    expected = {"SUM": total, "AVG": average, "PRODUCT": 2**twos, "MIN": 1, "MAX": min(size, 2)}
    assert torch.equal(values, torch.full((2, 3), float(expected[op])).to(dtype))


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize(("op", "expected"), [("BAND", 0), ("BOR", 3), ("BXOR", 3)])
def test_bitwise_reductions(rank, size, op, expected):
    values = torch.tensor([1 << rank % 2, 4])
    dist.all_reduce(values, op=getattr(ReduceOp, op))
    if size == 2:
        assert values.tolist() == [expected, 0 if op == "BXOR" else 4]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_premul_sum(rank, size):
    values = torch.full((size, 2), 4.0)
    dist.all_reduce(values, op=dist._make_nccl_premul_sum(0.25))
    assert values.tolist() == [[size, size]] * size
    part = torch.empty(2)
    dist.reduce_scatter_tensor(part, values, op=dist._make_nccl_premul_sum(0.5))
    assert part.tolist() == [size * size / 2] * 2


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_sparse_sums(rank, size):
    values = torch.zeros(size + 1, 2)
    values[rank] = values[size] = 1
    sparse = values.to_sparse(1)
    dist.all_reduce(sparse)
    assert sparse.to_dense()[:, 0].tolist() == [1.0] * size + [size]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_reduce_changes_only_the_root(rank, size):
    values = torch.ones(3)
    dist.reduce(values, dst=size - 1)
    assert values.tolist() == [size if rank == size - 1 else 1.0] * 3


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_gathering_tensors_of_different_sizes(rank, size):
    outputs = [torch.empty(other + 1, 2) for other in range(size)]
    dist.all_gather(outputs, torch.full((rank + 1, 2), float(rank)))
    for other, output in enumerate(outputs):
        assert torch.equal(output, torch.full((other + 1, 2), float(other)))


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_all_gather_and_reduce_scatter_tensor(rank, size):
    whole = torch.empty(2 * size)
    dist.all_gather_into_tensor(whole, torch.full((2,), float(rank)))
    assert whole.tolist() == [float(other) for other in range(size) for _ in range(2)]
    part = torch.empty(2)
    dist.reduce_scatter_tensor(part, whole)
    assert part.tolist() == [float(rank * size)] * 2


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("count", [2, 300_000])
@pytest.mark.parametrize("shift", [0, 1])
def test_inputs_may_alias_outputs(rank, size, count, shift):
    """shift=0 is how FSDP calls these operations."""
    numbers = torch.arange(size * count).view(size, count)
    whole = torch.zeros_like(numbers)
    part = whole[(rank + shift) % size].copy_(numbers[rank])
    dist.all_gather_into_tensor(whole, part)
    assert torch.equal(whole, numbers)
    dist.reduce_scatter_tensor(part, whole)
    assert torch.equal(part, size * numbers[rank])
    dist.all_to_all_single(whole, whole.copy_(numbers))
    assert torch.equal(whole, numbers[rank].expand(size, -1))


@pytest.mark.depends_on_backend
def test_results_are_written_without_a_copy(rank, size, monkeypatch):
    monkeypatch.delattr("hora.torch.distributed.staging.fill")
    whole = torch.full((size,), rank)
    other = torch.full((size,), -1)
    dist.all_gather_into_tensor(whole, whole[rank : rank + 1])
    dist.all_to_all_single(other, whole)
    assert (whole.tolist(), other.tolist()) == (list(range(size)), [rank] * size)
    dist.reduce_scatter_tensor(other[:1], whole)
    assert other[0] == rank * size


@pytest.mark.depends_on_backend
def test_output_of_the_wrong_size_is_left_unchanged(size):
    output = torch.zeros(size)
    total = f"received {2 * size} elements, but the outputs hold .*" if negotiates_first() else ""
    with pytest.raises(UsageError, match=f"{total}rank 0 sent 2 element"):
        dist.all_to_all_single(output, torch.ones(2 * size))
    assert not output.any()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_reduce_scatter_with_unequal_sizes(rank, size):
    output = torch.empty(rank + 1)
    dist.reduce_scatter(output, [torch.ones(other + 1) for other in range(size)])
    assert output.tolist() == [size] * (rank + 1)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_all_to_all(rank, size):
    local = torch.arange(size) + 10 * rank
    received = torch.empty(size, dtype=torch.int64)
    dist.all_to_all_single(received, local)
    assert received.tolist() == [10 * other + rank for other in range(size)]
    outputs = [torch.empty(other + 1) for other in range(size)]
    dist.all_to_all(outputs, [torch.full((rank + 1,), float(to)) for to in range(size)])
    assert [output.tolist() for output in outputs] == [[float(rank)] * (n + 1) for n in range(size)]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_gather_and_scatter(rank, size):
    root = size - 1
    gathered = [torch.empty(2) for _ in range(size)] if rank == root else None
    dist.gather(torch.full((2,), float(rank)), gathered, dst=root)
    part = torch.empty(2)
    dist.scatter(part, gathered, src=root)
    assert part.tolist() == [float(rank)] * 2


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_gather_single(rank, size):
    whole = torch.empty(size, 2) if rank == 0 else torch.empty(0)
    dist.group.WORLD.gather_single(whole, torch.full((2,), float(rank))).wait()
    assert whole.tolist() == ([[other] * 2 for other in range(size)] if rank == 0 else [])


@pytest.mark.depends_on_size
def test_objects(rank, size):
    found = [None] * size
    dist.all_gather_object(found, {"rank": rank})
    assert found == [{"rank": other} for other in range(size)]
    objects = [f"from {rank}"]
    dist.broadcast_object_list(objects, src=size - 1)
    assert objects == [f"from {size - 1}"]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_messages_match_by_tag_and_order(rank, size):
    if size == 1:
        pytest.skip("needs 2 ranks")
    right, left = (rank + 1) % size, (rank - 1) % size
    sent = [torch.full((3,), 100.0 * rank + number) for number in range(4)]
    works = [dist.isend(one, right, tag=number % 2) for number, one in enumerate(sent)]
    received = [torch.empty(3) for _ in range(4)]
    for number in (1, 3, 0, 2):  # differs from the send order, except within each tag
        dist.recv(received[number], left, tag=number % 2)
    assert [one[0].item() for one in received] == [100 * left + number for number in range(4)]
    for work in works:
        work.wait()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("distance", [1, 0], ids=["neighbor", "own_rank"])
def test_batch_isend_irecv(rank, size, distance):
    received = torch.empty(2)
    operations = [
        dist.P2POp(dist.isend, torch.full((2,), float(rank)), (rank + distance) % size),
        dist.P2POp(dist.irecv, received, (rank - distance) % size),
    ]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    assert received.tolist() == [float((rank - distance) % size)] * 2


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_strided_large_and_any_source_messages(rank, size):
    if size == 1:
        pytest.skip("needs 2 ranks")
    if rank == 0:
        columns = torch.zeros(3, 4)
        sources = [dist.recv(columns[:, other - 1], tag=7) for other in range(1, size)]
        assert sorted(sources) == list(range(1, size))
        assert sorted(columns.sum(0).tolist()[: size - 1]) == [3.0 * one for one in range(1, size)]
    else:
        dist.send(torch.full((4, 3), float(rank)).t()[:, 0], 0, tag=7)
    big = torch.full((3_000_000,), rank, dtype=torch.uint8)
    other = torch.empty_like(big)
    works = [dist.isend(big, (rank + 1) % size), dist.irecv(other, (rank - 1) % size)]
    for work in works:
        work.wait()
    assert other.unique().tolist() == [(rank - 1) % size]


@pytest.mark.depends_on_backend
def test_message_of_the_wrong_size_is_rejected(rank, size):
    if rank == 0 and size > 1:
        for value in (0.0, 0.0, 1.0):
            dist.send(torch.full((3,), value), 1)
    elif rank == 1:
        for too_short_or_staged in (torch.zeros(2), torch.zeros(10)[::2]):
            with pytest.raises(MismatchError, match="rank 0 sent 12 bytes with tag 0"):
                dist.recv(too_short_or_staged, 0)
        values = torch.zeros(3)
        dist.recv(values, 0)
        assert values.tolist() == [1, 1, 1]


@pytest.mark.depends_on_size
def test_monitored_barrier_names_the_missing_rank(rank, size):
    dist.monitored_barrier()
    if rank == 0 and size > 1:
        with pytest.raises(StallError, match="Rank 1 failed to pass monitoredBarrier"):
            dist.monitored_barrier(timeout=timedelta(seconds=0.1))
    dist.barrier()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_subgroup(rank, size):
    lower = dist.new_group([0, *range(2, size)])
    values = torch.ones(1)
    if rank != 1:
        dist.all_reduce(values, group=lower)
        assert values.item() == max(1, size - 1)
        dist.destroy_process_group(lower)


@pytest.mark.depends_on_size
def test_subgroup_errors_name_global_ranks(rank, size):
    if size < 4:
        pytest.skip("needs 4 ranks")
    last = dist.new_group([2, 3])
    if rank > 1:
        with pytest.raises(MismatchError, match=r"rank 2: .*rank 3: "):
            dist.all_reduce(torch.ones(rank), group=last)


def test_futures(rank, size):
    work = dist.all_reduce(torch.ones(2), async_op=True)
    doubled = work.get_future().then(lambda done: done.value()[0] * 2)
    assert doubled.wait().tolist() == [2.0 * size] * 2
    assert work.is_completed() and work.is_success()


def test_collectives_are_counted(size):
    group = dist.group.WORLD
    before = group._get_sequence_number_for_group()
    dist.all_reduce(torch.ones(1))
    work = dist.all_reduce(torch.ones(1), async_op=True)
    assert group._get_sequence_number_for_group() == before + 2
    if IS_LEGACY:
        assert work._get_sequence_number() == before + 2
    work.wait()


@pytest.mark.parametrize("waiter", ["graph", "script"])
def test_in_flight_collective_as_graph_input(size, waiter):
    with _functional_collectives.allow_inflight_collective_as_graph_input_ctx():
        values = torch.ones(2)
        work = dist.all_reduce(values, async_op=True)
        assert c10d._get_work_registry_size() == 1
        if waiter == "graph":
            torch.ops._c10d_functional.wait_tensor(values)
        else:
            work.wait()
    assert values.tolist() == [size] * 2
    assert c10d._get_work_registry_size() == 0


@legacy_only
def test_group_is_its_own_backend(rank, size):
    group = dist.group.WORLD
    assert group._get_backend(torch.device("cpu")) is group
    assert {device.type for device in group._device_types} == {"cpu", "cuda"}
    assert group.options.backend == "hora" and group.options._timeout == timedelta(seconds=60)
    assert not (group.supports_coalescing or group.supports_reconfigure)
    with pytest.raises(UsageError, match="hora's process groups cannot be merged"):
        group.merge_remote_group(group.get_group_store(), size + 1, timedelta(seconds=1))


@pytest.mark.depends_on_size
def test_split_group(rank, size):
    parts = [list(range(size - size // 2)), list(range(size - size // 2, size))][: min(size, 2)]
    local = next(ranks for ranks in parts if rank in ranks)
    group = dist.split_group(split_ranks=parts, group_desc="a part")
    assert dist.get_process_group_ranks(group) == local and group.group_desc == "a part"
    child = group.split_group([group.rank()])
    suffix = 1 if IS_LEGACY else [group.rank()]
    assert (child.size(), child.group_name) == (1, f"{group.group_name}:split:{suffix}")
    values = torch.ones(1)
    dist.all_reduce(values, group=group)
    assert values.item() == len(local)
    child.shutdown()
    dist.destroy_process_group(group)
    only_first = dist.split_group(split_ranks=[[0]])
    non_member = dist.GroupMember.NON_GROUP_MEMBER if torch.__version__ >= "2.14" else None
    assert (only_first == non_member) == (rank > 0)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("parent", ["hora", "switched"])
def test_split_group_numbers_the_members_as_pytorch_does(request, rank, size, parent):
    ranks = list(reversed(range(size)))
    parent_group = request.getfixturevalue("switched") if parent == "switched" else None
    group = dist.split_group(parent_group, [ranks])
    gathered = torch.empty(size)
    dist.all_gather_into_tensor(gathered, torch.tensor([float(rank)]), group)
    expected = ranks if torch.__version__ >= "2.14" else sorted(ranks)
    assert gathered.tolist() == dist.get_process_group_ranks(group) == expected
    dist.destroy_process_group(group)


def test_changed_timeout_takes_effect(rank, size):
    group = dist.new_group()
    distributed_c10d._set_pg_timeout(timedelta(seconds=0.5), group)
    assert backend_of(group).options._timeout == timedelta(seconds=0.5)
    if rank == 0 and size > 1:
        with pytest.raises(
            StallError, match=r"no message with tag 3 has arrived from rank 1 for 0.5 s"
        ):
            dist.recv(torch.ones(1), 1, group=group, tag=3)
        late = r"never submitted .*, for which rank 0 has waited 0\.\d+ s\. .*a longer timeout"
        with pytest.raises(StallError, match=late):
            dist.all_reduce(torch.ones(1), group=group)
    dist.barrier()
    dist.destroy_process_group(group)


@needs_backend_base
def test_backend_has_every_method_of_its_base_class(rank, size):
    """Calls each backend method with its options and expects a Work."""
    group = dist.new_group()
    backend = dist.get_backend_impl(group)
    store = group.get_group_store()
    assert isinstance(backend, dist.BackendBase) and backend.name() == "hora"
    ones = torch.ones(size)
    ranks = torch.arange(size, dtype=torch.float32)

    def done(method, *arguments):
        work = getattr(backend, method)(*arguments)
        assert isinstance(work, dist.Work) and work.wait(timedelta(seconds=30))

    values = ones.clone()
    whole = torch.empty(size)
    part = torch.empty(1)
    local = torch.tensor([float(rank)])
    for method in ("allreduce", "allreduce_coalesced", "allreduce_sparse"):
        done(method, [values], c10d.AllreduceOptions())
    assert torch.equal(values, ones * size**3)
    done("broadcast", [values], c10d.BroadcastOptions())
    done("reduce", [values], c10d.ReduceOptions())
    done("allgather", [list(whole.split(1))], [local], c10d.AllgatherOptions())
    assert torch.equal(whole, ranks)
    done("all_gather_single", whole.zero_(), local, c10d.AllgatherOptions())
    done("all_gather_single_coalesced", [whole], [local], c10d.AllgatherOptions())
    done(
        "allgather_coalesced", [[each] for each in whole.split(1)], [local], c10d.AllgatherOptions()
    )
    assert torch.equal(whole, ranks)
    done("gather", [list(whole.split(1))] if rank == 0 else [], [local], c10d.GatherOptions())
    done("gather_single", whole, local, c10d.GatherOptions())
    done("scatter", [part], [list(ranks.split(1))] if rank == 0 else [], c10d.ScatterOptions())
    assert part.item() == rank
    done("reduce_scatter", [part], [list(ones.split(1))], c10d.ReduceScatterOptions())
    done("reduce_scatter_single", part, ones, c10d.ReduceScatterOptions())
    done("reduce_scatter_single_coalesced", [part], [ones], c10d.ReduceScatterOptions())
    assert part.item() == size
    done("all_to_all_single", whole, ranks, [], [], c10d.AllToAllOptions())
    done("alltoall", list(whole.split(1)), list(ranks.split(1)), c10d.AllToAllOptions())
    assert torch.equal(whole, ones * rank)
    done("barrier", c10d.BarrierOptions())
    backend.monitored_barrier(c10d.BarrierOptions(), False)
    if rank < 2 <= size:
        done(*(("send", [local], 1, 0) if rank == 0 else ("recv", [part], 0, 0)))
        done(*(("send", [local], 0, 0) if rank == 1 else ("recv_anysource", [part], 0)))
    child = backend.split(dist.PrefixStore("child", store), [0], backend.options)
    assert (child is None) == (rank > 0)
    dist.destroy_process_group(group)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_size_mismatch_is_reported(size):
    with pytest.raises(ValueError, match=r"mismatch: .* has 5 elements .* \d+ ranks with 2 elem"):
        dist.all_gather_into_tensor(torch.empty(5), torch.ones(2))


def _losses(model, inputs, steps=4):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    losses = []
    for _ in range(steps):
        optimizer.zero_grad()
        loss = model(inputs).square().mean()
        loss.backward()
        optimizer.step()
        losses.append(loss.detach())
    return torch.stack(losses)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
def test_training_matches_a_single_process(rank, size, wrapper):
    torch.manual_seed(3)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 4))
    inputs = torch.randn(2 * size, 4)
    expected = _losses(copy.deepcopy(model), inputs)
    if wrapper == "DDP":
        model = torch.nn.parallel.DistributedDataParallel(model)
    else:
        fsdp = pytest.importorskip("torch.distributed.fsdp")
        mesh = dist.device_mesh.init_device_mesh(inputs.device.type, (size,))
        fsdp.fully_shard(model, mesh=mesh)
    together = _losses(model, inputs[2 * rank : 2 * rank + 2])
    dist.all_reduce(together, op=ReduceOp.AVG)
    torch.testing.assert_close(together, expected, rtol=1e-6, atol=1e-6)


@pytest.mark.depends_on_backend
def test_codecs_under_ddp(rank, size):
    from hora.codecs import Int8
    from hora.torch.distributed import compress_gradients

    def trained(codec):
        torch.manual_seed(0)
        inner = torch.nn.Sequential(
            torch.nn.Linear(64, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)
        )
        model = torch.nn.parallel.DistributedDataParallel(inner)
        if codec is not None:
            compress_gradients(model, codec)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        inputs = torch.randn(32, 64, generator=seeded(rank))
        for _ in range(5):
            optimizer.zero_grad()
            (model(inputs) - inputs[:, :1]).square().mean().backward()
            optimizer.step()
        return torch.cat([parameter.detach().flatten() for parameter in inner.parameters()])

    exact = trained(None)
    rounded = trained({"^0": Int8(inside_hosts=True)})
    torch.testing.assert_close(rounded, exact, atol=0.01, rtol=0)
    assert size == 1 or not torch.equal(rounded, exact)
    gathered = [torch.empty_like(rounded) for _ in range(size)]
    dist.all_gather(gathered, rounded)
    assert all(torch.equal(each, rounded) for each in gathered)
