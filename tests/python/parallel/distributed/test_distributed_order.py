"""A torch.distributed collective sees the results of earlier asynchronous ones on its memory."""

from __future__ import annotations

import functools
import random
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from hora.errors import UsageError, WaitTimeoutError
from support.jobs.waiting import wait_until
from torch._C import _distributed_c10d as c10d
from torch.distributed import ReduceOp

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.usefixtures("world"),
    pytest.mark.depends_on_backend,
    pytest.mark.torch_version,
]
ROOT = 1
LARGE = 70_000  # elements; such a call takes the bulk lane, which small calls overtake


def total(tensors):
    return functools.reduce(torch.add, tensors)


def xor(tensors):
    return functools.reduce(torch.bitwise_xor, tensors)


def only_root(rank, tensors):
    return tensors if rank == ROOT else None


# name: (layout of the outputs, layout of the inputs or None if in place, call, reference).
# A layout is "one" or "two" parts, a "list" of one part for each rank, or one "whole" tensor of
# those. The reference gets the input parts of all ranks, and returns the rank's output parts.
CALLS = {
    "all_reduce": (
        "one", None,
        lambda o, i, rank, **kw: dist.all_reduce(o[0], **kw),
        lambda parts, rank: [total(p[0] for p in parts)],
    ),
    "all_reduce_coalesced": (
        "two", None,
        lambda o, i, rank, **kw: dist.all_reduce_coalesced(o, **kw),
        lambda parts, rank: [total(p[0] for p in parts), total(p[1] for p in parts)],
    ),
    "bitwise all_reduce": (
        "one", None,
        lambda o, i, rank, **kw: dist.all_reduce(o[0], ReduceOp.BXOR, **kw),
        lambda parts, rank: [xor(p[0] for p in parts)],
    ),
    "reduce": (
        "one", None,
        lambda o, i, rank, **kw: dist.reduce(o[0], ROOT, **kw),
        lambda parts, rank: only_root(rank, [total(p[0] for p in parts)]),
    ),
    "broadcast": (
        "one", None,
        lambda o, i, rank, **kw: dist.broadcast(o[0], ROOT, **kw),
        lambda parts, rank: parts[ROOT],
    ),
    "all_gather": (
        "list", "one",
        lambda o, i, rank, **kw: dist.all_gather(o, i[0], **kw),
        lambda parts, rank: [p[0] for p in parts],
    ),
    "all_gather_into_tensor": (
        "whole", "one",
        lambda o, i, rank, **kw: dist.all_gather_into_tensor(o[0], i[0], **kw),
        lambda parts, rank: [p[0] for p in parts],
    ),
    "reduce_scatter": (
        "one", "list",
        lambda o, i, rank, **kw: dist.reduce_scatter(o[0], i, **kw),
        lambda parts, rank: [total(p[rank] for p in parts)],
    ),
    "reduce_scatter_tensor": (
        "one", "whole",
        lambda o, i, rank, **kw: dist.reduce_scatter_tensor(o[0], i[0], **kw),
        lambda parts, rank: [total(p[rank] for p in parts)],
    ),
    "coalesced reduce_scatter_tensor": (
        "one", "whole",
        lambda o, i, rank, **kw: dist.group.WORLD.reduce_scatter_tensor_coalesced(
            o, i, c10d.ReduceScatterOptions()
        ),
        lambda parts, rank: [total(p[rank] for p in parts)],
    ),
    "all_to_all": (
        "list", "list",
        lambda o, i, rank, **kw: dist.all_to_all(o, i, **kw),
        lambda parts, rank: [p[rank] for p in parts],
    ),
    "all_to_all_single": (
        "whole", "whole",
        lambda o, i, rank, **kw: dist.all_to_all_single(o[0], i[0], **kw),
        lambda parts, rank: [p[rank] for p in parts],
    ),
    "gather": (
        "list", "one",
        lambda o, i, rank, **kw: dist.gather(i[0], only_root(rank, o), ROOT, **kw),
        lambda parts, rank: only_root(rank, [p[0] for p in parts]),
    ),
    "scatter": (
        "one", "list",
        lambda o, i, rank, **kw: dist.scatter(o[0], only_root(rank, i), ROOT, **kw),
        lambda parts, rank: [parts[ROOT][rank]],
    ),
}  # fmt: skip


def random_operands(chance, layouts, count, size, strides):
    """Returns the (row, slice) of each output and input. One call uses a row at most once."""
    rows = chance.sample(range(2 * size + 1), 2 * size)

    def place(length):
        begin = chance.randrange(4)
        stride = chance.choice(strides)
        return rows.pop(), slice(begin, begin + length * stride, stride)

    lengths = {"one": [count], "two": [count] * 2, "list": [count] * size, "whole": [count * size]}
    outputs = [place(length) for length in lengths[layouts[0]]]
    return outputs, outputs if layouts[1] is None else [place(n) for n in lengths[layouts[1]]]


def run_sequentially(reference, operands, memories, count):
    """Applies a call to the ``memories`` of all ranks."""
    parts = [
        torch.cat([memory[place] for place in inputs]).split(count)
        for memory, (_, inputs) in zip(memories, operands, strict=True)
    ]
    for rank, (memory, (outputs, _)) in enumerate(zip(memories, operands, strict=True)):
        if (result := reference(parts, rank)) is not None:
            for place, values in zip(outputs, torch.cat(result).chunk(len(outputs)), strict=True):
                memory[place] = values


@pytest.mark.depends_on_size
@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("counts", [(1, 3), (3, LARGE)], ids=["small", "mixed"])
@pytest.mark.parametrize("strides", [(1,), (1, 1, 1, 2)], ids=["contiguous", "strided"])
def test_random_programs_match_sequential_execution(counts, strides):
    """The ranks choose different memory, so they find different overlaps and stage other calls."""
    rank, size = dist.get_rank(), dist.get_world_size()
    names = [name for name in CALLS if len(strides) > 1 or "bitwise" not in name]
    shape = (size, 2 * size + 1, 4 + max(counts) * size * max(strides))
    for seed in range(3 if LARGE in counts else 20):
        chance = random.Random(seed)
        expected = torch.arange(torch.Size(shape).numel(), device="cpu").view(shape) * 7919 % 1009
        memory = expected[rank].to(torch.get_default_device(), copy=True)
        started = []
        works = []
        for name in chance.sample(names, len(names)) * 2:
            *layouts, call, reference = CALLS[name]
            count = chance.choice(counts)
            operands = [random_operands(chance, layouts, count, size, strides) for _ in range(size)]
            outputs, inputs = ([memory[place] for place in side] for side in operands[rank])
            is_async = [chance.random() < 0.9 for _ in range(size)]
            works.append(call(outputs, inputs, rank, async_op=is_async[rank]))
            started.append((reference, operands, count))
        for work in filter(None, works):
            work.wait()
        for reference, operands, count in started:
            run_sequentially(reference, operands, expected, count)
        differing = torch.tensor(int(not torch.equal(memory.cpu(), expected[rank])))
        dist.all_reduce(differing)
        assert differing == 0, f"seed {seed}"


def start_first_on_rank_0(hvd, start):
    """Runs ``start`` on rank 0 before any other rank does. Hangs if ``start`` blocks."""
    early = start() if hvd.rank() == 0 else None
    hvd.barrier()
    return early or start()


@pytest.mark.parametrize("second_stride", [1, 2])
@pytest.mark.parametrize("first_stride", [1, 2])
def test_dependent_call_neither_blocks_nor_needs_a_wait(hvd, first_stride, second_stride):
    size = hvd.size()
    values = torch.ones(4)

    def start():
        strides = (first_stride, second_stride, 1)
        return [dist.all_reduce(values[::stride], async_op=True) for stride in strides]

    works = start_first_on_rank_0(hvd, start)
    odd = size ** (1 + (first_stride == 1) + (second_stride == 1))
    if not values.is_cuda:
        wait_until(lambda: values.tolist() == [size**3, odd] * 2, "the results")
    assert works[-1].get_future().wait()[0].tolist() == [size**3, odd] * 2


def test_independent_calls_start_at_once(hvd):
    group = dist.group.WORLD
    rows = torch.ones(4, 6)

    def start():
        first = group._get_sequence_number_for_group()
        views = (rows[0], rows[1, ::2], rows[2], rows[3, ::2])
        works = [dist.all_reduce(view, async_op=True) for view in views]
        return works, group._get_sequence_number_for_group() - first

    works, started = start_first_on_rank_0(hvd, start)
    works[-1].wait()
    assert started == 4
    assert rows[:, 0].tolist() == [hvd.size()] * 4


def test_sparse_tensor_is_reduced_twice(hvd):
    size = hvd.size()
    values = torch.eye(size)[hvd.rank()].to_sparse()
    works = start_first_on_rank_0(
        hvd, lambda: [dist.all_reduce(values, async_op=True) for _ in range(2)]
    )
    works[-1].wait()
    assert values.to_dense().tolist() == [size] * size


def test_deferred_call_keeps_its_arguments(hvd):
    group = dist.group.WORLD
    values = torch.full((4,), hvd.rank() + 1.0)

    def start():
        tensors = [values[::2]]
        options = c10d.AllreduceOptions()
        group.broadcast([values], c10d.BroadcastOptions())
        work = group.allreduce(tensors, options)
        tensors.clear()
        options.reduceOp = ReduceOp.MAX
        return work

    start_first_on_rank_0(hvd, start).wait()
    assert values.tolist() == [hvd.size(), 1] * 2


def test_wait_for_a_deferred_call_times_out_or_raises_its_error(hvd):
    values = torch.ones(4)

    def start():
        dist.all_reduce(values, async_op=True)
        return dist.all_reduce(values[::2], async_op=True)

    if hvd.rank() == 0:
        work = start()
        invalid = dist.all_reduce(values, ReduceOp.BAND, async_op=True)
        with pytest.raises(WaitTimeoutError, match="all_reduce: wait timed out"):
            work.wait(timedelta(milliseconds=10))
        assert not work.is_completed()
    hvd.barrier()
    if hvd.rank() == 0:
        with pytest.raises(UsageError, match="needs an integer or bool dtype"):
            invalid.wait()
    else:
        start()
    dist.barrier()
    assert values.tolist() == [hvd.size() ** 2, hvd.size()] * 2


def test_destroying_a_group_starts_its_deferred_calls(hvd):
    group = dist.new_group()
    values = torch.ones(4)
    works = start_first_on_rank_0(
        hvd, lambda: [dist.all_reduce(values[::2], group=group, async_op=True) for _ in range(3)]
    )
    if hvd.rank() != 0:
        works[-1].wait()
    dist.destroy_process_group(group)
    works[-1].wait()
    assert values.tolist() == [hvd.size() ** 3, 1] * 2
