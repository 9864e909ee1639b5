"""Collectives on NumPy arrays, JAX arrays and PyTorch tensors."""

from __future__ import annotations

import hora
import numpy
import pytest
import torch
from hora.errors import UsageError

DTYPES = ["int8", "uint8", "int32", "int64", "float16", "float32", "float64", "complex64"]


def for_each_library():
    jax = pytest.param(
        "jax", marks=pytest.mark.skipif("not has_jax", reason="JAX is not installed")
    )
    return pytest.mark.parametrize("kind", ["numpy", jax, "torch"])


try:
    import jax.numpy as jnp
except ImportError:
    has_jax = False
else:
    has_jax = True


def make(kind, values):
    if kind == "torch":
        return torch.from_numpy(values.copy())
    return jnp.asarray(values) if kind == "jax" else values


def assert_same(actual, like, expected):
    assert type(actual) is type(like)
    numpy.testing.assert_array_equal(numpy.asarray(actual), expected)
    assert numpy.asarray(actual).dtype == expected.dtype


@pytest.mark.depends_on_size
@for_each_library()
def test_results_have_the_array_type_of_the_input(hvd, kind):
    n, me = hora.size(), hora.rank()
    inputs = [numpy.arange(2 * n * 3, dtype="float32").reshape(2 * n, 3) + r for r in range(n)]
    local = make(kind, inputs[me])
    assert_same(hora.allreduce(local, name="sum", op=hora.Sum), local, sum(inputs))
    assert_same(hora.allreduce(local, op=hora.Max), local, inputs[-1])
    assert_same(hora.broadcast(local, n - 1), local, inputs[-1])
    assert_same(hora.allgather(local), local, numpy.concatenate(inputs))
    assert_same(hora.alltoall(local), local, numpy.concatenate([b[2 * me :][:2] for b in inputs]))
    assert_same(hora.reducescatter(local, op=hora.Sum), local, sum(inputs)[2 * me :][:2])
    rows, counts = hora.alltoall(local, [1] * n)
    assert_same(rows, local, numpy.stack([b[me] for b in inputs]))
    assert numpy.asarray(counts).tolist() == [1] * n
    group = [local, local[:1]]
    first, second = hora.grouped_allreduce(group, name="group", op=hora.Sum)
    assert_same(first, local, sum(inputs))
    assert_same(second, local, sum(inputs)[:1])
    hora.barrier()


def test_ranks_may_use_different_libraries(hvd):
    ones = torch.ones(5, device="cpu") if hora.rank() == 0 else numpy.ones(5, "float32")
    actual = hora.allreduce(ones, name="x", op=hora.Sum)
    assert type(actual) is type(ones)
    assert actual.tolist() == [hora.size()] * 5


@pytest.mark.parametrize("dtype", DTYPES)
def test_layouts_and_dtypes(hvd, dtype):
    n = hora.size()
    for array in (
        numpy.ones((3, 4), dtype).T,
        numpy.ones((8, 3), dtype)[::2],
        numpy.ones((), dtype),
        numpy.ones((0, 4), dtype),
        numpy.ones(3, numpy.dtype(dtype).newbyteorder(">")),
        numpy.broadcast_to(numpy.ones(1, dtype), (4,)),
    ):
        before = array.copy()
        assert_same(hora.allreduce(array, op=hora.Sum), array, numpy.full(array.shape, n, dtype))
        numpy.testing.assert_array_equal(array, before)
    assert hora.allgather(numpy.ones((), dtype)).shape == (n,)


@pytest.mark.depends_on_size
@pytest.mark.depends_on_backend
def test_python_numbers_and_uneven_rows(hvd):
    n, me = hora.size(), hora.rank()
    assert hora.allreduce(me + 1.0, op=hora.Sum) == n * (n + 1) / 2
    assert hora.allgather([me] * (me + 1)).tolist() == [r for r in range(n) for _ in range(r + 1)]
    assert len(hora.reducescatter(numpy.ones(n + 1))) == 1 + (me == 0)
    assert hora.grouped_allreduce(number for number in (1, 2.0)) == [1, 2.0]


class OnlyDLPack:
    """An array type that supports only DLPack."""

    def __init__(self, array):
        self.array = array

    def __dlpack__(self, **options):
        return self.array.__dlpack__(**options)

    def __dlpack_device__(self):
        return self.array.__dlpack_device__()


def test_dlpack_only_array_is_accepted(hvd):
    total = hora.allreduce(OnlyDLPack(numpy.ones(3)), op=hora.Sum)
    assert total.tolist() == [hora.size()] * 3


@pytest.mark.parametrize(
    ("array", "reason"),
    [
        (numpy.array(["a"]), "dtype <U1 is not supported"),
        (numpy.array([True]), "op=Average: dtype bool is not supported"),
        (numpy.ma.masked_array([1.0], [True]), "masked arrays are not supported"),
        ([[1], [1, 2]], "cannot convert list to a NumPy array"),
    ],
    ids=["text", "bool", "mask", "ragged"],
)
def test_unsupported_arrays_are_rejected(hvd, array, reason):
    with pytest.raises(UsageError, match=reason):
        hora.allreduce(array)
    with pytest.raises(UsageError, match="has no rows"):
        hora.reducescatter(numpy.ones(()))
    assert hora.allreduce(numpy.ones(1), op=hora.Sum) == [hora.size()]


def test_root_rank_defaults_to_zero_for_tensors(hvd):
    assert hora.broadcast(torch.tensor([hvd.rank()]), process_set=hora.global_process_set) == 0


@for_each_library()
def test_metrics_count_the_collectives_of_each_library(hvd, kind):
    before = hora.metrics()
    hora.allreduce(make(kind, numpy.ones(4, "float32")))
    after = hora.metrics()
    assert after["submitted_bytes"] == before["submitted_bytes"] + 16
    assert after["wait_seconds"] >= before["wait_seconds"]
