"""Operations on arrays of NumPy and JAX, beside PyTorch's tensors."""

from __future__ import annotations

import hora
import numpy
import pytest
import torch
from hora.errors import UsageError

NUMBERS = ["int8", "uint8", "int32", "int64", "float16", "float32", "float64", "complex64"]


def kinds():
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


def same(found, like, expected):
    assert type(found) is type(like)
    numpy.testing.assert_array_equal(numpy.asarray(found), expected)
    assert numpy.asarray(found).dtype == expected.dtype


@kinds()
def test_every_operation_gives_back_what_it_was_given(hvd, kind):
    n, me = hora.size(), hora.rank()
    brought = [numpy.arange(2 * n * 3, dtype="float32").reshape(2 * n, 3) + r for r in range(n)]
    mine = make(kind, brought[me])
    same(hora.allreduce(mine, name="sum", op=hora.Sum), mine, sum(brought))
    same(hora.allreduce(mine, op=hora.Max), mine, brought[-1])
    same(hora.broadcast(mine, n - 1), mine, brought[-1])
    same(hora.allgather(mine), mine, numpy.concatenate(brought))
    same(hora.alltoall(mine), mine, numpy.concatenate([b[2 * me :][:2] for b in brought]))
    same(hora.reducescatter(mine, op=hora.Sum), mine, sum(brought)[2 * me :][:2])
    rows, counts = hora.alltoall(mine, [1] * n)
    same(rows, mine, numpy.stack([b[me] for b in brought]))
    assert numpy.asarray(counts).tolist() == [1] * n
    group = [mine, mine[:1]]
    first, second = hora.grouped_allreduce(group, name="group", op=hora.Sum)
    same(first, mine, sum(brought))
    same(second, mine, sum(brought)[:1])
    hora.barrier()


def test_ranks_may_use_different_libraries(hvd):
    ones = torch.ones(5) if hora.rank() == 0 else numpy.ones(5, "float32")
    found = hora.allreduce(ones, name="x", op=hora.Sum)
    assert type(found) is type(ones)
    assert found.tolist() == [hora.size()] * 5


@pytest.mark.parametrize("dtype", NUMBERS)
def test_layouts_and_numbers(hvd, dtype):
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
        same(hora.allreduce(array, op=hora.Sum), array, numpy.full(array.shape, n, dtype))
        numpy.testing.assert_array_equal(array, before)
    assert hora.allgather(numpy.ones((), dtype)).shape == (n,)


def test_numbers_of_python_and_uneven_rows(hvd):
    n, me = hora.size(), hora.rank()
    assert hora.allreduce(me + 1.0, op=hora.Sum) == n * (n + 1) / 2
    assert hora.allgather([me] * (me + 1)).tolist() == [r for r in range(n) for _ in range(r + 1)]
    assert len(hora.reducescatter(numpy.ones(n + 1))) == 1 + (me == 0)
    assert hora.grouped_allreduce(number for number in (1, 2.0)) == [1, 2.0]


class OnlyDLPack:
    """Numbers of a library that speaks nothing else."""

    def __init__(self, array):
        self.array = array

    def __dlpack__(self, **options):
        return self.array.__dlpack__(**options)

    def __dlpack_device__(self):
        return self.array.__dlpack_device__()


def test_a_library_needs_nothing_but_dlpack(hvd):
    total = hora.allreduce(OnlyDLPack(numpy.ones(3)), op=hora.Sum)
    assert total.tolist() == [hora.size()] * 3


@pytest.mark.parametrize(
    ("array", "reason"),
    [
        (numpy.array(["a"]), "arrays of <U1"),
        (numpy.array([True]), "op=Average takes no arrays of bool"),
        (numpy.ma.masked_array([1.0], [True]), "a mask does not travel"),
        ([[1], [1, 2]], "no numbers can be read from this list"),
    ],
    ids=["text", "truth", "mask", "ragged"],
)
def test_what_cannot_travel_is_refused(hvd, array, reason):
    with pytest.raises(UsageError, match=reason):
        hora.allreduce(array)
    with pytest.raises(UsageError, match="has no rows"):
        hora.reducescatter(numpy.ones(()))
    assert hora.allreduce(numpy.ones(1), op=hora.Sum) == [hora.size()]


def test_tensors_have_the_defaults_of_arrays(hvd):
    assert hora.broadcast(torch.tensor([hvd.rank()]), process_set=hora.global_process_set) == 0
