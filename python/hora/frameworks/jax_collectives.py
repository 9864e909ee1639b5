"""Collectives inside JAX's transformations, such as ``jax.jit`` and ``jax.grad``.

A collective is a linear JAX primitive that lowers to an ordered host callback, so a compiled
program runs its collectives in program order. As for ``jax.lax.psum`` and ``all_gather``, gradients
are those of the sum of all ranks' losses. Every rank must differentiate the same program.
``jax.checkpoint`` saves results, so recomputation does not communicate.

Shapes are static: all ranks pass ``allgather`` the same number of rows, and ``alltoall`` takes no
``splits``. A traced collective matches an eager one on another rank only if both have a ``name``.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import jax
import numpy
from jax._src import dispatch, effects
from jax.experimental import io_callback
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from hora import runtime
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.frameworks.buckets import BucketedAllreduce
from hora.membership.root_cause import recording_errors
from hora.process_sets import ProcessSet, global_process_set, rank_in_set

_Function = Callable[[list[Any]], Sequence[Any]]
_Gradient = Callable[[Any], Any] | None  # maps the result's gradient to the input's, if it has one


@dataclass(frozen=True, eq=False)
class _Collective:
    """The parameter of the primitive. ``transpose`` is None if the collective is not linear."""

    label: str
    run: _Function  # runs the collective on NumPy arrays
    shapes: Sequence[tuple[int, ...]]  # the shapes of the results
    transpose: _Function | None

    def __call__(self, *arrays: Any) -> list[Any]:
        return list(_primitive.bind(*arrays, collective=self))

    def run_on_host(self, *arrays: Any) -> list[Any]:
        results = list(self.run([numpy.asarray(array) for array in arrays]))
        for result, shape in zip(results, self.shapes, strict=True):
            if result.shape != shape:
                raise UsageError(
                    f"{self.label}: the result has shape {result.shape}, but JAX traced {shape}. "
                    "All ranks must pass the same shape; call jax.clear_caches() if the number of "
                    "ranks has changed."
                )
        return results

    def stage(self, *arrays: Any) -> list[Any]:
        pairs = zip(self.shapes, arrays, strict=True)
        results = [jax.ShapeDtypeStruct(shape, array.dtype) for shape, array in pairs]
        return list(_call_in_order(self.run_on_host, results, *arrays))


def _call_in_order(function: Callable[..., Any], results: Any, *arrays: Any) -> Any:
    """Stages a host callback whose errors the retry loop recognizes inside JAX's."""

    def call(*values: Any) -> Any:
        with recording_errors():
            return function(*values)

    return io_callback(call, results, *arrays, ordered=True)


def wait_for_programs() -> None:
    """Blocks until the programs with collectives have finished. Raises the error of one."""
    jax.effects_barrier()


def discard_failed_programs() -> None:
    """Waits for the programs of a failed group. Later ones would otherwise inherit their error."""
    with contextlib.suppress(jax.errors.JaxRuntimeError, ValueError):
        wait_for_programs()
    dispatch.runtime_tokens.clear()


def discard_compiled_programs() -> None:
    """Makes JAX trace again, because shapes and gradients depend on the rank and the size."""
    jax.clear_caches()


def _evaluate(*arrays: Any, collective: _Collective) -> list[Any]:
    jax.effects_barrier()  # compiled programs that were called earlier may still be running
    return [jax.numpy.asarray(result) for result in collective.run_on_host(*arrays)]


def _abstract_eval(*avals: Any, collective: _Collective) -> tuple[Any, Any]:
    arrays = [jax.ShapeDtypeStruct(aval.shape, aval.dtype) for aval in avals]
    staged = jax.make_jaxpr(collective.stage)(*arrays)
    return staged.out_avals, staged.effects


def _jvp(primals: Any, tangents: Any, *, collective: _Collective) -> tuple[Any, Any]:
    if collective.transpose is None:
        raise UsageError(
            f"{collective.label}: only op=Sum and op=Average have a gradient; apply "
            "jax.lax.stop_gradient to the input if none is needed"
        )
    if not all(jax.numpy.issubdtype(array.dtype, jax.numpy.inexact) for array in primals):
        raise UsageError(f"{collective.label}: reduce integer arrays in a group of their own")
    return collective(*primals), collective(*map(ad.instantiate_zeros, tangents))


def _transpose(cotangents: Any, *inputs: Any, collective: _Collective) -> list[Any]:
    assert collective.transpose
    results = collective.transpose([ad.instantiate_zeros(each) for each in cotangents])
    pairs = zip(results, inputs, strict=True)
    return [result if ad.is_undefined_primal(array) else None for result, array in pairs]


def _reject_batching(*_: Any, collective: _Collective) -> Any:
    raise UsageError(f"{collective.label} does not support jax.vmap; apply it to the whole batch")


_primitive = Primitive("hora_collective")
_primitive.multiple_results = True
_primitive.def_impl(_evaluate)
_primitive.def_effectful_abstract_eval(_abstract_eval)
mlir.register_lowering(
    _primitive, mlir.lower_fun(lambda *arrays, collective: collective.stage(*arrays))
)
ad.primitive_jvps[_primitive] = _jvp
ad.primitive_transposes[_primitive] = _transpose
batching.primitive_batchers[_primitive] = _reject_batching

# JAX evaluates a primitive without inputs at once, unless it is building a program.
_probe = Primitive("hora_probe")
_probe.def_impl(lambda: False)
_probe.def_abstract_eval(lambda: jax.core.ShapedArray((), numpy.bool_))
mlir.register_lowering(_probe, mlir.lower_fun(lambda: False, multiple_results=False))


def is_traced(arrays: Sequence[Any]) -> bool:
    """Returns whether an array is a tracer, or JAX is building a program such as a jitted one."""
    return _has_tracer(arrays) or isinstance(_probe.bind(), jax.core.Tracer)


def is_pytree(value: Any) -> bool:
    """Returns whether ``value`` is a container of arrays, and not one array.

    As without JAX, a list or tuple is one array if it holds only Python values, or if NumPy can
    convert it.
    """
    if isinstance(value, (list, tuple)):
        leaves = jax.tree_util.tree_leaves(value)
        if not any(hasattr(leaf, "shape") for leaf in leaves):
            return False
        try:
            return _has_tracer(leaves) or bool(numpy.asarray(value).dtype.hasobject)
        except ValueError:  # The shapes differ.
            return True
        except (RuntimeError, TypeError):  # The operation reports this error.
            return False
    return value is not None and not jax.tree_util.all_leaves([value])


def map_groups(collective: _Function, tree: Any) -> Any:
    """Applies a grouped collective to the floating-point leaves, and then to all other leaves."""
    leaves, structure = jax.tree_util.tree_flatten(tree)
    kinds = [jax.numpy.issubdtype(jax.numpy.result_type(x), jax.numpy.inexact) for x in leaves]
    for is_inexact in (True, False):  # Only the first group has a gradient.
        if indices := [index for index, kind in enumerate(kinds) if kind == is_inexact]:
            results = collective([leaves[index] for index in indices])
            for index, result in zip(indices, results, strict=True):
                leaves[index] = result
    return structure.unflatten(leaves)


def allreduce_in_buckets(bucketed: BucketedAllreduce, arrays: Sequence[Any]) -> list[Any]:
    """Runs or traces the allreduce. A compiled program starts each bucket once it is computed."""
    _allow_ordered_callbacks()
    arrays = [jax.numpy.asarray(array) for array in arrays]
    for number, bucket in enumerate(bucketed.early_buckets() if is_traced(arrays) else ()):
        inputs = [jax.lax.stop_gradient(arrays[index]) for index in bucket]
        _call_in_order(functools.partial(bucketed.start, number), None, inputs)
    shapes = [array.shape for array in arrays]
    collective: _Collective = _Collective(
        "allreduce", bucketed.run, shapes, lambda group: collective(*group)
    )
    return collective(*arrays)


def flag_from_host(function: Callable[[], bool]) -> Any:
    """Returns ``function()`` as a float32 scalar. The program calls it each time that it runs."""
    result = jax.ShapeDtypeStruct((), numpy.float32)
    return _call_in_order(lambda: numpy.float32(function()), result)


def call_on_host_if(
    condition: Any, function: Callable[[Sequence[Any]], None], arrays: Sequence[Any]
) -> None:
    """Makes the program call ``function`` with NumPy arrays, in order with its collectives."""

    def call() -> None:
        _call_in_order(lambda *values: function(values), None, *arrays)

    jax.lax.cond(condition, call, lambda: None)


def _has_tracer(arrays: Sequence[Any]) -> bool:
    return any(isinstance(array, jax.core.Tracer) for array in arrays)


@functools.cache
def _allow_ordered_callbacks() -> None:
    """Permits ordered callbacks in ``jax.checkpoint``, ``jax.custom_jvp`` and ``jax.custom_vjp``.

    ``jax.checkpoint`` saves the result of an operation with an effect instead of recomputing it.
    """
    staged = jax.make_jaxpr(lambda: io_callback(lambda: None, None, ordered=True))()
    for effect in staged.effects:
        effects.remat_allowed_effects.add_type(type(effect))
        effects.custom_derivatives_allowed_effects.add_type(type(effect))


def _is_linear(op: int) -> bool:
    return op in (ReduceOp.SUM, ReduceOp.AVERAGE)


class TracedCollectives:
    """The functions of ``hora.arrays`` while JAX traces. ``eager`` runs them on NumPy arrays.

    Unnamed collectives share one name, which keeps them apart from the unnamed eager operations
    that the main thread may run while a compiled program is still running.
    """

    def __init__(self, eager: Any) -> None:
        self._eager = eager
        _allow_ordered_callbacks()

    def barrier(self, process_set: ProcessSet) -> None:
        """Traces ``hora.barrier``, which is ordered with collectives and ordered callbacks."""

        def run(_: list[Any]) -> list[Any]:
            self._eager.barrier(process_set)
            return []

        _Collective("barrier", run, [], None)()

    def allreduce(self, array: Any, *, op: int = ReduceOp.AVERAGE, **options: Any) -> Any:
        """Traces ``hora.allreduce``."""
        gradient = functools.partial(self.allreduce, op=op, **options) if _is_linear(op) else None
        return self._bind("allreduce", array, array.shape, gradient, op=op, **options)

    def grouped_allreduce(
        self, arrays: Sequence[Any], *, name: str | None, op: int, **options: Any
    ) -> list[Any]:
        """Traces ``hora.grouped_allreduce``."""
        options |= {"name": name or "jax", "op": op}
        arrays = [jax.numpy.asarray(array) for array in arrays]
        return _Collective(
            "grouped_allreduce",
            lambda group: self._eager.grouped_allreduce(group, **options),
            [array.shape for array in arrays],
            (lambda group: self.grouped_allreduce(group, **options)) if _is_linear(op) else None,
        )(*arrays)

    def broadcast(self, array: Any, root_rank: int = 0, **options: Any) -> Any:
        """Traces ``hora.broadcast``."""

        def gradient(upstream: Any) -> Any:
            total = self.allreduce(upstream, op=ReduceOp.SUM, **options)
            return total if runtime.rank() == root_rank else jax.numpy.zeros_like(total)

        return self._bind("broadcast", array, array.shape, gradient, root_rank=root_rank, **options)

    def allgather(self, array: Any, **options: Any) -> Any:
        """Traces ``hora.allgather``. All ranks must pass the same number of rows."""
        _, size = rank_in_set(options.get("process_set", global_process_set))
        array = jax.numpy.atleast_1d(array)
        return self._gather(array, len(array) * size, options)

    def reducescatter(self, array: Any, *, op: int = ReduceOp.AVERAGE, **options: Any) -> Any:
        """Traces ``hora.reducescatter``."""
        if array.ndim == 0:
            raise UsageError("reducescatter: a 0-dim array has no rows; use allreduce")
        rank, size = rank_in_set(options.get("process_set", global_process_set))
        total = len(array)
        shape = ((total + size - 1 - rank) // size, *array.shape[1:])

        def gradient(upstream: Any) -> Any:
            gathered = self._gather(upstream, total, options)
            return gathered / size if op == ReduceOp.AVERAGE else gathered

        linear = gradient if _is_linear(op) else None
        return self._bind("reducescatter", array, shape, linear, op=op, **options)

    def alltoall(self, array: Any, splits: Sequence[int] | None = None, **options: Any) -> Any:
        """Traces ``hora.alltoall`` with an even split."""
        if splits is not None:
            raise UsageError(
                "alltoall: JAX cannot trace splits, because the shape of the result depends on the "
                "other ranks; pad the blocks to the same size"
            )
        gradient = functools.partial(self.alltoall, **options)
        return self._bind("alltoall", array, array.shape, gradient, **options)

    def _gather(self, array: Any, rows: int, options: dict[str, Any]) -> Any:
        gradient = functools.partial(self.reducescatter, op=ReduceOp.SUM, **options)
        return self._bind("allgather", array, (rows, *array.shape[1:]), gradient, **options)

    def _bind(
        self, op_name: str, array: Any, shape: tuple[int, ...], gradient: _Gradient, **options: Any
    ) -> Any:
        options["name"] = options.get("name") or "jax"
        return _Collective(
            op_name,
            lambda group: [getattr(self._eager, op_name)(group[0], **options)],
            [shape],
            None if gradient is None else lambda group: [gradient(group[0])],
        )(array)[0]
