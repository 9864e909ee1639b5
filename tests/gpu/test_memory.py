"""Tensors in flight may be dropped at any time, and their memory is not reused too early."""

from __future__ import annotations

import gc
import os
import time

import pytest
import torch

pytestmark = pytest.mark.depends_on_backend
ELEMENTS = 1 << 20
ROWS = 1 << 12  # of a strided tensor, which the simulator copies slowly
DELAY_CYCLES = 20_000_000
# A race on a real GPU shows only with some timings. The simulator finds it in the first iteration.
ITERATIONS = 4 if "CUDA_SIMULATOR_DIRECTORY" in os.environ else 30


def poison_free_memory() -> None:
    """Overwrites the blocks that PyTorch's allocator considers free with NaN."""
    for _ in range(4):
        torch.full((ELEMENTS,), float("nan"), device="cuda")


def total(hvd) -> float:
    return float(sum(range(1, hvd.size() + 1)))


@pytest.mark.depends_on_size
def test_input_dropped_after_submission_stays_valid(hvd):
    for _ in range(ITERATIONS):
        torch.cuda._sleep(DELAY_CYCLES)
        operand = torch.full((ELEMENTS,), hvd.rank() + 1.0, device="cuda")
        handle = hvd.allreduce_async(operand, op=hvd.Sum, name="dropped")
        del operand
        poison_free_memory()
        result = handle.wait()
        del handle
        poison_free_memory()
        assert (result == total(hvd)).all()


def test_input_stays_valid_while_another_stream_waits(hvd):
    side = torch.cuda.Stream()
    for _ in range(ITERATIONS):
        operand = torch.full((ELEMENTS,), hvd.rank() + 1.0, device="cuda")
        torch.cuda._sleep(DELAY_CYCLES)
        handle = hvd.allreduce_async_(operand, op=hvd.Sum, name="elsewhere")
        del operand
        with torch.cuda.stream(side):
            kept = handle.wait().clone()
        del handle
        poison_free_memory()
        side.synchronize()
        assert (kept == total(hvd)).all()


def reduce_column(hvd):
    return hvd.allreduce_async_(torch.ones(ROWS, 2, device="cuda")[:, 0], op=hvd.Sum)


def reduce_columns(hvd):
    columns = list(torch.ones(ROWS, 2, device="cuda").t())
    return hvd.grouped_allreduce_async_(columns, op=hvd.Sum)


@pytest.mark.parametrize("start", [reduce_column, reduce_columns])
def test_copy_to_a_released_strided_tensor_leaves_new_tensors_unchanged(hvd, start):
    side = torch.cuda.Stream()
    for _ in range(2):  # on a real GPU, the first one waits while it loads the kernels
        torch.cuda.empty_cache()
        handle = start(hvd)
        with torch.cuda.stream(side):
            torch.cuda._sleep(DELAY_CYCLES // 2)
            handle.wait()
        del handle
        unrelated = [torch.full((ROWS, 2), -1.0, device="cuda") for _ in range(2)]
        torch.cuda.synchronize()
        assert all((tensor == -1).all() for tensor in unrelated)
        del unrelated


def test_second_wait_orders_its_stream_after_the_copy_of_the_first(hvd):
    side = torch.cuda.Stream()
    for _ in range(2):
        handle = reduce_column(hvd)
        with torch.cuda.stream(side):
            torch.cuda._sleep(DELAY_CYCLES // 2)
            handle.wait()
        assert (handle.wait() == hvd.size()).all()


def test_dropped_handles_complete(hvd):
    tensors = [torch.full((ELEMENTS,), hvd.rank() + 1.0, device="cuda") for _ in range(ITERATIONS)]
    for number, tensor in enumerate(tensors):
        hvd.allreduce_async_(tensor, op=hvd.Sum, name=f"forgotten.{number}")
        if number % 2:
            tensors[number] = torch.empty(0)
        poison_free_memory()
    gc.collect()
    deadline = time.monotonic() + 60
    while hvd.debug_state()["pending"]:
        assert time.monotonic() < deadline, hvd.debug_state()
    torch.cuda.synchronize()
    assert all((tensor == total(hvd)).all() for tensor in tensors[::2])


@pytest.mark.depends_on_size
def test_outputs_allocated_after_negotiation_are_correct(hvd):
    own_rank = hvd.rank()
    n = hvd.size()
    for step in range(ITERATIONS):
        torch.cuda._sleep(DELAY_CYCLES)
        rows = torch.full((ELEMENTS // 64 + own_rank, 8), own_rank + 1.0 + step, device="cuda")
        gathered = hvd.allgather(rows, name="late")
        received, counts = hvd.alltoall(rows, splits=[len(rows)] + [0] * (n - 1), name="late.all")
        del rows
        poison_free_memory()
        ends = torch.tensor([ELEMENTS // 64 + rank for rank in range(n)]).cumsum(0) - 1
        assert gathered[ends.cuda(), 0].tolist() == [rank + 1.0 + step for rank in range(n)]
        assert torch.equal(received, gathered) if own_rank == 0 else len(received) == 0
        assert sum(counts.tolist()) == len(received)


def test_memory_does_not_grow(hvd):
    def step() -> None:
        operand = torch.ones(ELEMENTS, device="cuda")
        hvd.allreduce(operand, name="grows")
        hvd.allgather(operand[:1000], name="grows.rows")

    for _ in range(5):
        step()
    torch.cuda.synchronize()
    gc.collect()
    before = torch.cuda.memory_allocated()
    for _ in range(ITERATIONS):
        step()
    torch.cuda.synchronize()
    hvd.allreduce(torch.ones(1, device="cuda"), name="grows.end")  # releases completed operations
    gc.collect()
    assert torch.cuda.memory_allocated() - before <= 4 * ELEMENTS


def test_gathered_output_is_not_reused_while_its_stream_reads_it(hvd):
    """The output is allocated on the engine's stream, which does not wait for its readers."""
    operand = torch.ones(ELEMENTS // 16, device="cuda")
    sums = []
    torch.cuda.synchronize()
    for _ in range(4):
        with torch.cuda.stream(torch.cuda.Stream()):
            gathered = hvd.allgather(operand)
            torch.cuda._sleep(DELAY_CYCLES)
            sums.append(gathered.sum())
            gathered.zero_()
            del gathered
    torch.cuda.synchronize()
    assert [each.item() for each in sums] == [hvd.size() * len(operand)] * 4


@pytest.mark.ranks(2)
def test_broadcast_of_many_tensors_leaves_no_large_buffer(hvd, simulator):
    def bytes_outside_pytorch() -> int:
        free, capacity = torch.cuda.mem_get_info()
        return capacity - free - torch.cuda.memory_reserved()

    hvd.shutdown()  # frees the fusion buffer
    hvd.init()
    torch.manual_seed(0)
    expected = [torch.randn(count) for count in (3, *[ELEMENTS + 1] * 8, 0, 7)]
    tensors = [each.cuda() * hvd.rank() for each in expected]
    before = bytes_outside_pytorch()
    hvd.broadcast_parameters(tensors, root_rank=1)
    assert all(torch.equal(a.cpu(), b) for a, b in zip(tensors, expected, strict=True))
    assert bytes_outside_pytorch() - before <= 12 << 20  # a chunk, and the buffers that it replaced
