"""The basic collectives with every dtype and shape, their handles and their error messages."""

from __future__ import annotations

import gc
import weakref

import pytest
import torch
from hora.errors import MismatchError, UsageError
from support.operations.rank_values import FLOATS, MOVABLE, REDUCIBLE, reduced, same_bits, values_of

pytestmark = [
    pytest.mark.depends_on_size,
    pytest.mark.depends_on_backend,
    pytest.mark.torch_version,
    pytest.mark.torch_api,
]

SHAPES = [(), (1,), (0,), (3, 0, 2), (17,), (5, 7), (3, 1, 4, 2), (70001,)]


def by_rank(hvd, shape, dtype, **limits):
    return [values_of(rank, shape, dtype, **limits) for rank in range(hvd.size())]


@pytest.mark.parametrize("op", ["Average", "Sum", "Min", "Max", "Product"])
@pytest.mark.parametrize("dtype", REDUCIBLE, ids=str)
def test_allreduce(hvd, dtype, op):
    if dtype is torch.bool and op == "Average":
        pytest.skip("booleans have no average")
    for shape in SHAPES:
        tensors = by_rank(hvd, shape, dtype, high=3)
        local = tensors[hvd.rank()]
        expected = reduced(tensors, op)
        options = {"op": getattr(hvd, op)}
        result = hvd.allreduce(local, **options)
        # The mean of 16-bit floats is rounded once; everything else is exact.
        torch.testing.assert_close(
            result.cpu(), expected.cpu(), rtol=1e-2 if dtype.itemsize == 2 else 1e-6, atol=0
        )
        assert result.dtype == dtype
        assert result.shape == shape
        assert same_bits(local, tensors[hvd.rank()])
        assert same_bits(hvd.synchronize(hvd.allreduce_async(local, **options)), result)
        in_place = local.clone()
        assert hvd.allreduce_(in_place, **options) is in_place
        assert same_bits(in_place, result)
        in_place = local.clone()
        assert hvd.allreduce_async_(in_place, **options).wait() is in_place
        assert same_bits(in_place, result)


@pytest.mark.parametrize("dtype", MOVABLE, ids=str)
def test_broadcast(hvd, dtype):
    for shape in SHAPES:
        tensors = by_rank(hvd, shape, dtype)
        for root in range(hvd.size()):
            local = tensors[hvd.rank()].clone()
            assert same_bits(hvd.broadcast(local, root), tensors[root])
            assert same_bits(local, tensors[hvd.rank()])
            assert same_bits(hvd.broadcast_async(local, root).wait(), tensors[root])
            assert hvd.broadcast_(local, root) is local
            assert same_bits(local, tensors[root])
            local = tensors[hvd.rank()].clone()
            assert hvd.synchronize(hvd.broadcast_async_(local, root)) is local
            assert same_bits(local, tensors[root])


@pytest.mark.parametrize("dtype", MOVABLE, ids=str)
def test_allgather(hvd, dtype):
    for row in [(), (1,), (3, 2), (0,), (2, 0)]:
        for rows in (
            lambda rank: 3,
            lambda rank: rank,
            lambda rank: 0,
            lambda rank: 9000 * rank + 1,
        ):
            tensors = [values_of(r, (rows(r), *row), dtype) for r in range(hvd.size())]
            local = tensors[hvd.rank()]
            expected = torch.cat(
                [t.view(torch.uint8) if dtype.itemsize == 1 else t for t in tensors]
            )
            expected = expected.view(dtype)
            assert same_bits(hvd.allgather(local), expected)
            assert same_bits(hvd.allgather_async(local).wait(), expected)


def test_allgather_of_scalars(hvd):
    result = hvd.allgather(torch.tensor(hvd.rank() * 2))
    assert result.tolist() == [rank * 2 for rank in range(hvd.size())]


def test_a_gathered_tensor_outlives_its_handle_and_can_be_written(hvd):
    result = hvd.allgather_async(torch.full((1000,), float(hvd.rank()))).wait()
    again = hvd.allgather(torch.full((1000,), -1.0))
    result += 1
    assert result.sum().item() == 1000 * sum(range(1, hvd.size() + 1))
    assert again.sum().item() == -1000 * hvd.size()


@pytest.mark.parametrize("dtype", FLOATS, ids=str)
def test_factors(hvd, dtype):
    tensors = by_rank(hvd, (100,), dtype)
    result = hvd.allreduce(
        tensors[hvd.rank()], op=hvd.Sum, prescale_factor=0.5, postscale_factor=4.0
    )
    torch.testing.assert_close(result, reduced(tensors, "Sum") * 2)


def test_factors_of_integers_truncate(hvd):
    result = hvd.allreduce(torch.tensor([3, -3]), op=hvd.Sum, prescale_factor=0.5)
    assert result.tolist() == [hvd.size(), -hvd.size()]


def test_16_bit_sums_accumulate_in_32_bits(hvd):
    # 2048 + 1 rounds to 2048 in float16, so a float16 accumulator would lose every 1.
    local = torch.tensor([2048.0 if hvd.rank() == 0 else 1.0], dtype=torch.float16)
    result = hvd.allreduce(local, op=hvd.Sum)
    assert result.item() == torch.tensor(2047.0 + hvd.size()).half().item()


def test_infinities_and_nan(hvd):
    local = torch.tensor([float("inf"), float("nan"), -float("inf"), 1.0])
    for op in (hvd.Sum, hvd.Average, hvd.Max, hvd.Min):
        result = hvd.allreduce(local, op=op)
        assert result[0] == float("inf")
        assert result[1].isnan()
        assert result[2] == -float("inf")


def test_results_are_bitwise_equal_across_ranks_and_runs(hvd):
    torch.manual_seed(hvd.rank())
    local = torch.randn(100_003)
    first = hvd.allreduce(local)
    assert same_bits(hvd.allreduce(local), first)
    gathered = hvd.allgather(first.reshape(1, -1))
    assert all(same_bits(row, first) for row in gathered)


def test_barrier(hvd):
    for _ in range(20):
        hvd.barrier()


def test_topology(hvd):
    assert hvd.allgather(torch.tensor(hvd.rank())).tolist() == list(range(hvd.size()))
    assert hvd.local_size() * hvd.cross_size() == hvd.size()
    assert 0 <= hvd.local_rank() < hvd.local_size()
    assert 0 <= hvd.cross_rank() < hvd.cross_size()


# --- The Python layer ---


@pytest.mark.once
def test_autograd_detects_an_overwritten_saved_tensor(hvd):
    weight = torch.ones(2, requires_grad=True)
    saved = torch.ones(2)
    loss = (weight * saved).sum()
    hvd.allreduce_(saved)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.once
@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: torch.eye(2).to_sparse_csr(), "sparse_csr.*to_dense"),
        (lambda: torch.zeros(2, device="meta"), "meta.*CPU"),
        (lambda: torch.quantize_per_tensor(torch.zeros(2), 0.1, 0, torch.qint8), "quantized"),
        (lambda: torch.zeros(2, dtype=torch.complex32), "complex32.*float32"),
        (lambda: [1.0], "expected a torch.Tensor, got list"),
    ],
)
def test_unsupported_tensors_are_rejected_with_a_remedy(hvd, make, message):
    for call in (hvd.allreduce, hvd.allreduce_, hvd.allreduce_async, hvd.allreduce_async_):
        with pytest.raises(UsageError, match=message):
            call(make(), name="w")


@pytest.mark.once
def test_booleans_have_no_average(hvd):
    flags = torch.tensor([True, False])
    with pytest.raises(UsageError, match="no average"):
        hvd.allreduce(flags)
    assert hvd.allreduce(flags, op=hvd.Max).dtype is torch.bool


@pytest.mark.once
@pytest.mark.filterwarnings("ignore:average= is deprecated")
def test_average_and_op_together(hvd):
    with pytest.raises(ValueError, match="not both"):
        hvd.allreduce(torch.ones(1), average=True, op=hvd.Sum)
    with pytest.raises(ValueError, match="not both"):
        hvd.allreduce_async_(torch.ones(1), average=False, op=hvd.Sum)


@pytest.mark.once
@pytest.mark.parametrize("op", [6, 99, "sum", [1]])
def test_unknown_reduce_ops(hvd, op):
    with pytest.raises(UsageError, match="invalid; expected Average"):
        hvd.allreduce_(torch.ones(1), op=op)


@pytest.mark.once
def test_average_false_means_sum(hvd):
    with pytest.warns(DeprecationWarning, match="op=hvd.Sum") as caught:
        assert hvd.allreduce(torch.ones(1), False).item() == hvd.size()
    assert caught[0].filename == __file__
    with pytest.warns(DeprecationWarning, match="average="):
        assert hvd.allreduce_async(torch.ones(1), True).wait().item() == 1
    assert hvd.allreduce(torch.ones(1)).item() == 1


def test_factors_reach_the_engine(engine, hvd):
    hvd.allreduce_(torch.ones(1), prescale_factor=0.5, postscale_factor=4.0)
    hvd.allreduce_async(torch.ones(1), op=hvd.Max, prescale_factor=0.5, postscale_factor=4.0)
    assert [(c.prescale, c.postscale) for c in engine.calls] == [(0.5, 4.0)] * 2


@pytest.mark.parametrize("strides", [(2, 1), (1, 2)])
def test_rejected_operation_consumes_no_name(engine, hvd, strides):
    tensor = torch.ones(4).as_strided((2, 2), strides)
    allreduces = hvd.allreduce, hvd.allreduce_, hvd.allreduce_async, hvd.allreduce_async_
    for call in (*allreduces, hvd.allgather):
        with pytest.raises(UsageError):
            call(3.0)
        with pytest.raises(UsageError):
            hvd.allreduce_(torch.ones(1).expand(4))
        call(tensor.clone())
    with pytest.raises(UsageError, match="root_rank 99"):  # rejected by the engine
        hvd.broadcast(tensor, 99)
    hvd.broadcast(tensor, 0)
    expected = [f"allreduce.noname.{number}" for number in range(4)]
    assert engine.names == [*expected, "allgather.noname.0", "broadcast.noname.0"]


def test_names_restart_with_every_group(engine, hvd):
    hvd.allreduce_(torch.ones(1))
    hvd.shutdown()
    hvd.init()
    hvd.allreduce_(torch.ones(1))
    assert engine.names == ["allreduce.noname.0"] * 2


@pytest.mark.once
def test_an_error_is_raised_again(hvd):
    handle = hvd.allreduce_async_(torch.ones(1 + hvd.rank()), name="uneven")
    for _ in range(2):
        with pytest.raises(MismatchError, match="uneven"):
            handle.wait()


@pytest.mark.once
@pytest.mark.parametrize("timeout", [-1, float("nan"), "soon"])
def test_invalid_timeouts_are_rejected(hvd, timeout):
    handle = hvd.allreduce_async(torch.ones(1))
    with pytest.raises(UsageError, match=f"timeout={timeout!r} is not a number of seconds"):
        handle.wait(timeout)
    assert handle.wait() is handle.wait(0)


@pytest.mark.once
@pytest.mark.parametrize("call", ["poll", "synchronize"])
def test_non_handles_are_rejected(hvd, call):
    with pytest.raises(ValueError, match=r"expected a Handle.*got int"):
        getattr(hvd, call)(7)


@pytest.mark.once
def test_completed_handle_releases_its_tensor(hvd):
    tensor = torch.ones(4)
    alive = weakref.ref(tensor)
    hvd.allreduce_async_(tensor).wait()
    hvd.allreduce_(tensor)
    del tensor
    gc.collect()
    assert alive() is None
