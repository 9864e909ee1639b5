"""Checks traced collectives against plain JAX code that computes all ranks in one process."""

import functools
import sys
from pathlib import Path

import hora
import jax
import jax.numpy as jnp
import numpy
import pytest
from hora.errors import UsageError
from jax.experimental import io_callback
from numpy.testing import assert_allclose

hora.init()
RANK, SIZE = hora.rank(), hora.size()
INPUTS = jnp.asarray(numpy.random.default_rng(0).normal(size=(SIZE, 2 * SIZE, 3)), jnp.float32)
OWN = numpy.float32(RANK + 1)  # a constant in traced functions
TOTAL = SIZE * (SIZE + 1) / 2


@jax.custom_vjp
def custom_sum(x):
    return hora.allreduce(x, op=hora.Sum)


custom_sum.defvjp(lambda x: (custom_sum(x), None), lambda _, gradient: (custom_sum(gradient),))


def layer(y, x):
    hora.barrier()
    return jnp.sin(hora.allreduce(jnp.cos(y) * x)) * hora.allreduce(OWN, op=hora.Sum) / TOTAL, None


def layer_of_all_ranks(y, x):
    return jnp.sin((jnp.cos(y) * x).mean(0))


def through_pytree(x):
    tree = {"pair": (x, [x[0] ** 2, None]), "count": jnp.int32(2), "constant": OWN}
    tree = hora.allreduce(tree, op=hora.Sum)
    return tree["pair"][0] * tree["count"] + tree["pair"][1][0] + tree["constant"]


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
    "checkpoint": (
        lambda x: jax.checkpoint(layer)(x, x)[0],
        lambda x, r: layer_of_all_ranks(x, x),
    ),
    "checkpoint in a scan": (
        lambda x: jax.lax.scan(jax.checkpoint(layer), x, jnp.stack([x, x]))[0],
        lambda x, r: layer_of_all_ranks(layer_of_all_ranks(x, x), x),
    ),
    "custom_vjp": (custom_sum, lambda x, r: x.sum(0)),
    "allreduce of a pytree": (
        through_pytree,
        lambda x, r: x.sum(0) * 2 * SIZE + (x[:, 0] ** 2).sum(0) + TOTAL,
    ),
    "allgather of a list": (
        lambda x: sum(hora.allgather([x, x**2])),
        lambda x, r: jnp.concatenate(x + x**2),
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


def on_constants(_):
    rows = numpy.full(SIZE, OWN)
    return (
        hora.allreduce(RANK + 1.0, op=hora.Sum),
        hora.grouped_allreduce([OWN], op=hora.Sum)[0],
        hora.broadcast(OWN, 1),
        hora.allgather([OWN]).sum(),
        hora.alltoall(rows).sum(),
        hora.reducescatter(rows, op=hora.Sum)[0],
        hora.allreduce({"a": OWN}, op=hora.Max)["a"],
    )


# Only rank 1 traces again, so a collective that ran during tracing would have no partner.
compiled = jax.jit(on_constants)
for length in (1, 1 + RANK, 1):
    assert_allclose(compiled(jnp.ones(length)), [TOTAL, TOTAL, 2, TOTAL, TOTAL, TOTAL, SIZE])


@jax.jit
def exchange(step):
    own, other = (Path(sys.argv[1], f"step.{rank}") for rank in (RANK, 1 - RANK))
    on_host = functools.partial(io_callback, ordered=True)
    on_host(lambda value: own.write_text(str(value)) and None, None, step)
    hora.barrier()
    result = on_host(lambda: numpy.int32(other.read_text()), jax.ShapeDtypeStruct((), "int32"))
    hora.barrier()
    return result


assert [exchange(step) for step in range(50)] == list(range(50))


@jax.jit
def at_trace_time(x):
    with jax.ensure_compile_time_eval():
        count = int(hora.allreduce(1, op=hora.Sum))
    return jnp.tile(x, count)


assert len(at_trace_time(jnp.ones(1))) == SIZE
# Without jax.jit, a collective on a constant stays eager, so its shapes may differ between ranks.
assert jax.grad(lambda x: x * hora.allgather(numpy.ones(RANK + 1)).sum())(1.0) == TOTAL

parameters = [(jnp.full((2, 2), OWN), jnp.full(2, OWN)), {"step": RANK}]
for tree, value, step in (
    (hora.broadcast(parameters, 1), 2, 1),
    (hora.allreduce(parameters, op=hora.Sum), TOTAL, TOTAL - SIZE),
):
    assert jax.tree.structure(tree) == jax.tree.structure(parameters)
    assert all(isinstance(leaf, jax.Array) and (leaf == value).all() for leaf in tree[0])
    assert tree[1]["step"] == step
assert hora.allreduce({"a": OWN}, op=hora.Sum, prescale_factor=2.0)["a"] == 2 * TOTAL
assert hora.allreduce([jnp.float32(OWN), 1.0], op=hora.Sum).tolist() == [TOTAL, SIZE]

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
