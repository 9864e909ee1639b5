"""Checks traced collectives against plain JAX code that computes all ranks in one process."""

import hora
import jax
import jax.numpy as jnp
import numpy
import pytest
from hora.errors import UsageError
from numpy.testing import assert_allclose

hora.init()
RANK, SIZE = hora.rank(), hora.size()
INPUTS = jnp.asarray(numpy.random.default_rng(0).normal(size=(SIZE, 2 * SIZE, 3)), jnp.float32)

# Each collective, and the result of rank r given the stacked inputs x.
CASES = {
    "average": (hora.allreduce, lambda x, r: x.mean(0)),
    "scaled sum": (
        lambda x: hora.allreduce(x, op=hora.Sum, prescale_factor=0.5, name="sum"),
        lambda x, r: 0.5 * x.sum(0),
    ),
    "scalar": (lambda x: hora.allreduce(x.sum()), lambda x, r: x.sum() / SIZE),
    "broadcast": (lambda x: hora.broadcast(x, 1), lambda x, r: x[1]),
    "allgather": (hora.allgather, lambda x, r: jnp.concatenate(x)),
    "uneven reducescatter": (
        lambda x: hora.reducescatter(x[1:]),
        lambda x, r: jnp.array_split(x[:, 1:].mean(0), SIZE)[r],
    ),
    "alltoall": (hora.alltoall, lambda x, r: jnp.concatenate(x[:, 2 * r : 2 * r + 2])),
    "group with a constant": (
        lambda x: sum(hora.grouped_allreduce([numpy.ones(3, "f"), x, x[0] ** 2], op=hora.Sum)),
        lambda x, r: SIZE + x.sum(0) + (x[:, 0] ** 2).sum(0),
    ),
    "scan": (
        lambda x: jax.lax.scan(lambda y, _: (hora.allreduce(y * x), None), x, length=2)[0],
        lambda x, r: ((x * x).mean(0) * x).mean(0),
    ),
}


def loss(result, rank):
    return jnp.sin(result * (rank + 1)).sum()


def check(name, collective, reference):
    own = INPUTS[RANK]
    total_loss = jax.jit(jax.grad(lambda x: sum(loss(reference(x, r), r) for r in range(SIZE))))
    gradient = jax.grad(lambda x: loss(collective(x), RANK))
    for actual, expected in (
        (jax.jit(collective)(own), reference(INPUTS, RANK)),
        (gradient(own), total_loss(INPUTS)[RANK]),
        (jax.jit(gradient)(own), total_loss(INPUTS)[RANK]),
        (jax.grad(jax.jit(lambda x: loss(collective(x), RANK)))(own), total_loss(INPUTS)[RANK]),
    ):
        assert_allclose(actual, expected, atol=1e-5, err_msg=name)


for name, (collective, reference) in CASES.items():
    check(name, collective, reference)


@jax.jit
def discards_result(x):
    hora.allreduce(x, op=hora.Max, name="unused")
    return x


# A compiled collective runs even if its result is unused, and matches an eager one by name.
if RANK == 0:
    discards_result(jnp.full(2, 7.0))
else:
    assert hora.allreduce(jnp.zeros(2), op=hora.Max, name="unused").tolist() == [7, 7]

half = jax.jit(hora.allreduce)(jnp.full(2, RANK, jnp.bfloat16))
assert half.dtype == jnp.bfloat16 and half.tolist() == [(SIZE - 1) / 2] * 2
with pytest.raises(UsageError, match="only op=Sum and op=Average have a gradient"):
    jax.grad(lambda x: hora.allreduce(x, op=hora.Max))(1.0)
with pytest.raises(UsageError, match="cannot trace splits"):
    jax.jit(lambda x: hora.alltoall(x, [1] * SIZE))(INPUTS)
with pytest.raises(UsageError, match=r"does not support jax\.vmap"):
    jax.vmap(hora.allreduce)(INPUTS)
with pytest.raises(Exception, match="All ranks must pass the same shape"):
    jax.jit(hora.allgather)(jnp.ones(RANK + 1)).block_until_ready()
