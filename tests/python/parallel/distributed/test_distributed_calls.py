"""The torch.distributed backend: stated sizes, overloads, coalescing, and Work objects."""

from __future__ import annotations

import contextlib
import gc
import threading
import weakref
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora.errors import ErrorReason, MismatchError, UsageError, WaitTimeoutError
from hora.torch.distributed.collectives import backend_of
from support.distributed.process_groups import (
    IS_LEGACY,
    legacy_only,
    negotiates_first,
    raise_mismatch_of,
)
from support.jobs.waiting import wait_until
from torch._C import _distributed_c10d as c10d
from torch.distributed import ReduceOp
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world"), pytest.mark.torch_version]
MINUTE = timedelta(seconds=60)


@pytest.fixture
def rank():
    return dist.get_rank()


@pytest.fixture
def size():
    return dist.get_world_size()


@pytest.fixture
def pg():
    return dist.group.WORLD


def full(value, count=2):
    return torch.full((count,), float(value))


def strided(count=2):
    return torch.zeros(count, 2)[:, 0]


def zeros(size, count=2):
    return [torch.zeros(count) for _ in range(size)]


def firsts(tensors):
    return [tensor[0].item() for tensor in tensors]


def start_while_pending_on_rank_0(hvd, start):
    early = start() if hvd.rank() == 0 else None
    hvd.barrier()
    return early or start()


# --- Sizes ---------------------------------------------------------------------------------------


def backend():
    """Returns the default group's backend. PyTorch's own group rejects some calls before it."""
    return backend_of(dist.group.WORLD)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize("make", [torch.zeros, strided])
def test_all_gather_checks_each_part(rank, size, make):
    outputs = [make(2) for _ in range(size)]
    with pytest.raises(UsageError, match=r"all_gather #\d+: rank 0 sent 1 .* holds 2") as error:
        dist.all_gather(outputs, full(1, {0: 1, 1: 3}.get(rank, 2)))
    assert (error.value.reason, error.value.ranks) == (ErrorReason.SHAPE_MISMATCH, (0,))
    assert not torch.cat(outputs).any()


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_all_to_all_checks_each_part(rank, size):
    sent = [1, 3, *[2] * (size - 2)] if rank == 0 else [2] * size
    output = torch.zeros(2 * size)
    work = dist.all_to_all_single(output, full(1, 2 * size), [2] * size, sent, async_op=True)
    if rank < 2:
        with pytest.raises(UsageError, match=f"all_to_all_single #.*rank 0 sent {1 + 2 * rank} "):
            work.wait()
        if IS_LEGACY:
            assert isinstance(work.exception(), UsageError) and not work.is_success()
    else:
        work.wait()
    others = float(rank >= 2 or not negotiates_first())  # between hosts, right parts are written
    assert output.tolist() == [float(rank >= 2)] * 2 + [others] * 2 * (size - 1)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_gather_and_scatter_check_each_part(rank, size):
    works = [
        dist.gather(full(1, 2 + (rank == 1)), zeros(size) if rank == 0 else None, 0, async_op=True),
        dist.scatter(
            full(1, 2 + (rank == 1)), zeros(size) if rank == 0 else None, 0, async_op=True
        ),
    ]
    dist.barrier()
    for work, failing_rank in zip(works, (0, 1), strict=True):
        with pytest.raises(UsageError) if rank == failing_rank else contextlib.nullcontext():
            work.wait()
        if IS_LEGACY:
            assert work.is_success() == (rank != failing_rank)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda n: dist.all_to_all_single(full(0, n), full(0, n), [2] * n), "output_split_sizes"),
        (lambda n: dist.all_to_all_single(full(0, n), full(0, n), None, [n]), "input_split_sizes"),
        (lambda n: dist.all_to_all_single(full(0, n + 1), full(0, n)), "split evenly"),
        (lambda n: dist.all_to_all(zeros(n + 1), zeros(n)), "output list has"),
        (lambda n: dist.all_gather(zeros(n + 1), full(0)), "output list has"),
        (lambda n: dist.reduce_scatter(full(0, 3), zeros(n)), "output has 3 elements"),
        (lambda n: dist.reduce_scatter(full(0), zeros(n + 1)), "input list has"),
        (lambda n: dist.reduce_scatter_tensor(full(0), full(0, 1)), "size mismatch"),
        (lambda n: dist.reduce_scatter_tensor(full(0, 1).int(), full(0, n)), "dtype"),
        (lambda n: dist.group.WORLD.broadcast(full(0), n), "invalid root rank"),
        (lambda n: backend().broadcast([full(0).to_sparse()]), "only all_reduce supports sparse"),
        (lambda n: dist.all_reduce(full(0), ReduceOp.BOR), "integer or bool"),
        (lambda n: dist.all_reduce(full(0, 1).expand(2)), "^all_reduce: .* share memory"),
    ],
)
def test_invalid_call_is_rejected_before_it_starts(pg, size, call, message):
    before = pg._get_sequence_number_for_group()
    with pytest.raises(UsageError, match=message):
        call(size)
    assert pg._get_sequence_number_for_group() == before


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
@pytest.mark.parametrize(
    "call",
    [
        lambda rank, _: dist.all_reduce(torch.ones(2 + rank).to_sparse()),
        lambda rank, _: dist.all_reduce(torch.ones(2, 2).to_sparse(1 + rank % 2)),
        lambda rank, _: dist.all_reduce(full(1).to_sparse() if rank else full(1)),
        lambda rank, _: dist.all_reduce(full(1, 1 + rank).int(), ReduceOp.BOR),
        lambda rank, _: dist.all_reduce(full(1).int(), ReduceOp.BOR if rank else ReduceOp.BAND),
        lambda rank, _: dist.reduce(full(1), rank),
        lambda rank, n: dist.gather(full(1), zeros(n), rank),
        lambda rank, n: dist.reduce_scatter(full(0), [full(1, 2 + (r != rank)) for r in range(n)]),
    ],
)
def test_ranks_that_state_different_arguments_fail(rank, size, call):
    with pytest.raises(MismatchError):
        raise_mismatch_of(lambda: call(rank, size))


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_ranks_that_all_send_get_their_mismatch_from_the_next_all_reduce(rank, size):
    own = full(rank)
    total = full(1)

    def broadcast_and_reduce():
        try:
            dist.broadcast(own, rank)
        finally:
            dist.all_reduce(total)

    with pytest.raises(MismatchError, match=r"broadcast #\d+: .*root rank: rank 0: 0; rank 1: 1"):
        broadcast_and_reduce()
    assert firsts([own, total]) == [rank, size]
    dist.all_reduce(total)
    assert firsts([total]) == [size * size]


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["gather", "reduce"])
def test_sender_does_not_wait_for_another_sender(rank, size, name):
    values = full(rank + 1)
    outputs = zeros(size) if rank == 0 else None
    if rank == 2:
        dist.recv(full(0), 1)
    dist.gather(values, outputs, 0) if name == "gather" else dist.reduce(values, 0)
    if rank == 1:
        dist.send(values.fill_(-1), 2)
    if rank == 0 and name == "gather":
        assert firsts(outputs) == list(range(1, size + 1))
    elif rank == 0:
        assert firsts([values]) == [size * (size + 1) / 2]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_sender_may_run_far_ahead(rank, size):
    for step in range(1200):  # more calls than there are names
        values = full(step if rank == 0 else -1)
        dist.broadcast(values, 0)
        assert values[0] == step


@pytest.mark.depends_on_backend
def test_shapes_may_differ_if_the_sizes_are_equal(rank, size):
    shape = (2, 3) if rank else (6,)
    values = torch.ones(shape)
    total = float(size)
    dist.all_reduce(values)
    dist.broadcast(values.t() if rank else values, 0)
    outputs = [torch.zeros(3, 2) for _ in range(size)]
    dist.all_gather(outputs, values)
    whole = torch.zeros(6 * size)
    dist.all_to_all_single(whole, values.expand(size, *shape).contiguous())
    assert torch.cat(outputs).unique().tolist() == whole.unique().tolist() == [total]


@pytest.mark.depends_on_size
def test_roots_of_a_subgroup_are_global_ranks(rank, size):
    group = dist.new_group(list(range(1, size)))
    if rank > 0:
        values = full(rank)
        dist.broadcast(values, size - 1, group)
        assert values.tolist() == [size - 1] * 2
        dist.destroy_process_group(group)


# --- Overloads -----------------------------------------------------------------------------------


def test_short_forms(pg, rank, size):
    ranks = list(range(size))
    last = size - 1

    def result(work):
        work.wait()
        return firsts(work.result())

    assert result(pg.allreduce(full(rank))) == [sum(ranks)]
    assert result(pg.allreduce([full(rank)], ReduceOp.MAX, MINUTE)) == [last]
    assert result(pg.allreduce(tensor=full(rank), op=ReduceOp.MIN, timeout=None)) == [0]
    assert result(pg.broadcast(full(rank), last)) == [last]
    assert result(pg.broadcast(tensor=full(rank), root=last, timeout=MINUTE)) == [last]
    assert result(pg.reduce(full(rank), 0, ReduceOp.MAX)) == [rank or last]
    assert result(pg.allgather(zeros(size), full(rank), MINUTE)) == ranks
    assert result(pg.allgather(output_tensors=zeros(size), input_tensor=full(rank))) == ranks
    outputs = zeros(size if rank == 0 else 0)
    assert result(pg.gather(outputs, full(rank), 0)) == (ranks if rank == 0 else [])
    parts = [full(other) for other in ranks]
    assert result(pg.scatter(full(-1), parts if rank == last else [], root=last)) == [rank]
    assert result(pg.reduce_scatter(full(-1), parts, ReduceOp.SUM, MINUTE)) == [rank * size]
    assert result(pg._reduce_scatter_base(outputTensor=full(-1), inputTensor=torch.cat(parts))) == [
        rank * size
    ]
    assert result(pg.alltoall_base(full(-1, 2 * size), torch.cat(parts), [], [], MINUTE)) == [rank]
    assert result(pg.barrier(MINUTE)) == result(pg.barrier(timeout=MINUTE)) == []
    assert pg.barrier().wait(60.0) and pg.barrier().wait(timeout=timedelta(0))
    with pytest.raises(TypeError, match="rooot"):
        pg.broadcast(full(0), rooot=0)
    if rank == 0:
        pg.send([full(7)], dstRank=1, tag=0).wait()
    elif rank == 1:
        assert result(pg.recv(tensors=[full(0)], srcRank=0, tag=0)) == [7]


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_lists_of_several_tensors_match_gloo(pg, rank, size):
    def results(group):
        summed = [full(rank), full(10)]
        sent = [full(rank), full(rank + 5)]
        options = c10d.BroadcastOptions()
        options.rootRank = options.rootTensor = 1
        gathered = [zeros(2 * size), zeros(2 * size)]
        group.allreduce(summed).wait()
        group.broadcast(sent, options).wait()
        group.allgather(gathered, [full(rank), full(-rank)]).wait()
        return firsts([*summed, *sent, *gathered[0], *gathered[1]])

    gloo = dist.new_group(backend="gloo")
    assert results(pg) == results(gloo)
    dist.destroy_process_group(gloo)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("async_ops", [False, True])
def test_coalescing_with_a_device(pg, rank, size, async_ops):
    summed = full(1)
    sent = full(rank)
    with dist._coalescing_manager(pg, torch.device("cpu"), async_ops) as manager:
        dist.broadcast(sent, size - 1, async_op=True)
        dist.all_reduce(summed)
    manager.wait()
    assert firsts([summed, sent]) == [size, size - 1]


@pytest.mark.depends_on_backend
def test_coalesced_call_matches_whether_or_not_a_rank_stages_it(pg, rank, size):
    outputs = [full(0, 2 * size), strided(2 * size) if rank else full(0, 2 * size)]
    work = pg.all_gather_single_coalesced(outputs, [full(rank), full(-rank)])
    assert work.wait() and firsts(output[-1:] for output in work.result()) == [size - 1, 1 - size]
    assert outputs[1][::2].tolist() == [-other for other in range(size)]


def test_coalesced_call_raises_the_error_of_its_first_pair(pg, rank, size):
    outputs = [full(0, 1 + rank), full(0)]
    inputs = [full(1, size * (1 + rank)), full(1, 2 * size)]
    with pytest.raises(MismatchError, match="disagree on shape"):
        pg.reduce_scatter_single_coalesced(outputs, inputs).wait()
    dist.barrier()
    assert outputs[1].tolist() == [size, size]


@legacy_only
def test_invalid_tag_is_rejected(pg, rank, size):
    with pytest.raises(TypeError, match="send: the tag 4294967296 is not a 32-bit integer"):
        dist.send(full(0), (rank + 1) % size, tag=1 << 32)


@pytest.mark.depends_on_size
@pytest.mark.parametrize("backend", ["hora", "gloo"])
def test_functional_forms(rank, size, backend):
    group = dist.new_group(backend=backend)
    ops = torch.ops._c10d_functional
    whole = ops.all_gather_into_tensor_out(full(rank, 1), size, group.group_name, out=full(0, size))
    assert ops.wait_tensor(whole).tolist() == list(range(size))
    if hasattr(ops, "reduce_scatter_tensor_out"):
        part = ops.reduce_scatter_tensor_out(whole, "sum", size, group.group_name, out=full(0, 1))
        assert ops.wait_tensor(part).item() == rank * size
    if hasattr(ops, "batch_p2p_ops") and backend == "hora":  # on Gloo, a send stays registered
        peers = [(rank + 1) % size, (rank - 1) % size]
        received = full(-1)
        tensors = [full(rank), received]
        for each in ops.batch_p2p_ops(["isend", "irecv"], peers, [0, 0], tensors, group.group_name):
            ops.wait_tensor(each)
        assert received[0] == peers[1]
    assert c10d._get_work_registry_size() == 0
    dist.barrier()
    dist.destroy_process_group(group)


def test_autograd_and_autocast_do_not_see_collectives(rank, size):
    weights = [torch.ones(2, requires_grad=True), torch.ones(2, 2).t().requires_grad_()]
    loss = sum((weight * weight).sum() for weight in weights)
    for weight in weights:
        dist.broadcast(weight, 0)
    loss.backward()
    output = full(0, rank + 1).half()
    with torch.autocast("cpu"):
        dist.reduce_scatter(output, [full(1, other + 1).half() for other in range(size)])
    assert output.tolist() == [size] * (rank + 1)


# --- Work and Future objects ---------------------------------------------------------------------


@pytest.mark.depends_on_backend
@pytest.mark.usefixtures("racing_script")
def test_outputs_are_written_without_a_wait(hvd, rank, size):
    def start():
        lists = [zeros(size), [strided() for _ in range(size)], zeros(size), zeros(size)]
        part = full(0)
        bits = torch.tensor([int(rank == 1)])
        message = strided()
        dist.all_gather(lists[0], full(1), async_op=True)
        dist.all_gather(lists[1], full(1), async_op=True)
        dist.all_to_all(lists[2], [full(1)] * size, async_op=True)
        for root in range(size):
            dist.gather(full(1), lists[3] if rank == root else None, root, async_op=True)
        dist.scatter(part, [full(1)] * size if rank == 0 else None, 0, async_op=True)
        dist.all_reduce(bits, ReduceOp.BOR, async_op=True)
        dist.irecv(message, (rank - 1) % size)
        dist.isend(full(1), (rank + 1) % size)
        return [part, bits, message, *(tensor for each in lists for tensor in each)]

    outputs = start_while_pending_on_rank_0(hvd, start)
    wait_until(lambda: all(output.all() for output in outputs), "the outputs", 30)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_waiting_for_the_last_collective_completes_the_earlier_ones(hvd, size):
    """DeepSpeed ZeRO-3 waits only for its last handle."""
    large = torch.zeros(size << 22)
    columns = [strided() for _ in range(size)]

    def start():
        dist.all_gather_into_tensor(large, torch.ones(1 << 22), async_op=True)
        dist.all_gather(columns, full(1), async_op=True)
        return dist.all_reduce(full(1), async_op=True)

    start_while_pending_on_rank_0(hvd, start).wait()
    assert large[-1] == columns[-1][-1] == 1


@pytest.mark.depends_on_backend
def test_thousands_of_collectives_in_flight(size):
    tensors = [full(number, 1) for number in range(1500)]
    works = [dist.all_reduce(tensor, async_op=True) for tensor in tensors]
    works[-1].wait()
    assert firsts(tensors) == [number * size for number in range(1500)]


@pytest.mark.depends_on_backend
def test_completed_collective_releases_its_tensors():
    tensor = full(1)
    released = threading.Event()
    weakref.finalize(tensor, released.set)
    dist.all_reduce(tensor, async_op=True).wait()
    dist.all_reduce(tensor)
    del tensor
    # The completion thread may still be polling the work for PyTorch's flight recorder.
    assert released.wait(10)


@pytest.mark.depends_on_backend
def test_wait_with_a_timeout_leaves_the_collective_pending(hvd, rank, size):
    values = full(1)
    work = dist.all_reduce(values, async_op=True) if rank == 0 else None
    if work is not None:
        with pytest.raises(WaitTimeoutError, match=r"all_reduce #\d+: wait timed out"):
            work.wait(timedelta(milliseconds=1))
        assert not work.is_completed() and work.exception() is None
        work.get_future()
    hvd.barrier()
    work = work or dist.all_reduce(values, async_op=True)
    work.wait()
    assert work.get_future().done() and firsts(work.get_future().value()) == [size]


def test_boxed_work_outlives_its_python_object(hvd, size):
    boxed = start_while_pending_on_rank_0(
        hvd, lambda: [dist.all_reduce(full(1), async_op=True).boxed()]
    )
    gc.collect()
    work = dist.Work.unbox(boxed[0])
    assert work.wait() and firsts(work.result()) == [size]


def test_cpp_code_sees_the_error_of_a_future(hvd, rank):
    future = start_while_pending_on_rank_0(
        hvd, lambda: dist.all_reduce(full(1, 1 + rank), async_op=True).get_future()
    )
    with pytest.raises(RuntimeError, match="ranks disagree on shape"):
        torch.futures.collect_all([future]).wait()


@pytest.mark.depends_on_size
def test_ddp_join_divides_by_the_ranks_that_have_data(rank, size):
    layer = torch.nn.Linear(1, 1, bias=False)
    model = DistributedDataParallel(layer)
    gradients = []
    with model.join(divide_by_initial_world_size=False):
        for _ in range(1 + (rank == 0)):
            layer.zero_grad()
            model(torch.tensor([rank + 1.0])).sum().backward()
            gradients.append(layer.weight.grad.item())
    assert gradients == [(size + 1) / 2, 1][: len(gradients)]
