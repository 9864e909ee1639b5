"""The gradient reduction for each Keras backend."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import keras

from hora import arrays
from hora.compression import Compression
from hora.frameworks.buckets import BucketedAllreduce, plan_buckets
from hora.frameworks.gradients import ErrorContext, GradientListReducer, GradientOptions
from hora.keras.distribution import Distribution


def make_reducer(
    options: GradientOptions, owner: Distribution | None = None
) -> GradientListReducer:
    """Returns the reducer for the tensors of Keras 3's backend.

    On PyTorch, it leaves hooks with ``owner`` that start the next reduction in the backward pass.
    """
    if keras.backend.backend() != "tensorflow":
        return ArrayReducer(options, owner)
    from hora.frameworks.tensorflow import gradients  # Other backends need no TensorFlow.

    return gradients.TensorFlowReducer(options)


class ArrayReducer(GradientListReducer):
    """Reduces dense PyTorch or JAX gradients, also inside a function that JAX compiles."""

    def __init__(self, options: GradientOptions, owner: Distribution | None = None) -> None:
        super().__init__(options)
        self._owner = owner

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        is_tensor = keras.ops.is_tensor(factor)
        return gradient * (keras.ops.cast(factor, gradient.dtype) if is_tensor else factor)

    def _empty(self, dtype: Any) -> Any:
        return keras.ops.zeros((0,), dtype)

    def _allreduce(
        self, tensors: list[Any], name: str, error_context: ErrorContext, variables: Sequence[Any]
    ) -> list[Any]:
        op = self.options.op
        process_set = self.options.process_set
        bucketed = BucketedAllreduce(name, op, process_set, plan_buckets(variables, op))
        backend = keras.backend.backend() if bucketed.buckets else None
        with error_context():
            if backend == "torch" and _uncompiled(bucketed.crosses_network)():
                return list(_uncompiled(lambda: self._run_on_torch(bucketed, tensors, variables))())
            if backend == "jax" and (bucketed.crosses_network() or _jax_while_tracing(tensors)):
                from hora.frameworks import jax_collectives  # Other backends need no JAX.

                return jax_collectives.allreduce_in_buckets(bucketed, tensors)
            return arrays.grouped_allreduce(tensors, name=name, op=op, process_set=process_set)

    def _run_on_torch(
        self, plan: BucketedAllreduce, tensors: list[Any], variables: Sequence[Any]
    ) -> list[Any]:
        from hora.keras import torch_overlap  # Other backends need no PyTorch.

        allreduce = torch_overlap.TensorAllreduce(
            plan.name, plan.op, plan.process_set, plan.buckets
        )
        compressor = self.options.compressor()
        factor = self.options.gradient_predivide_factor

        def encode(gradient: Any) -> Any:
            return compressor.compress(gradient if factor == 1 else gradient * (1 / factor))[0]

        # The hooks call the compressor a second time, and a script's own one may have state.
        if self._owner and compressor in (Compression.none, Compression.fp16, Compression.bf16):
            weights = [variable.value for variable in variables]
            self._owner.backward_hooks = torch_overlap.BackwardHooks(allreduce, weights, encode)
        return allreduce.run(tensors)

    def _zero_or_nan(self, gradients: list[Any]) -> Any:
        sums = (keras.ops.cast(keras.ops.sum(each * 0), "float32") for each in gradients)
        return sum(sums, keras.ops.zeros((), "float32"))

    def _flag_from_host(self, function: Callable[[], bool]) -> Any:
        if jax := _jax_while_tracing([]):
            return jax.flag_from_host(function)
        return keras.ops.convert_to_tensor(float(_uncompiled(function)()), "float32")

    def _call_on_host_if(
        self, condition: Any, function: Callable[[Sequence[Any]], None], variables: Sequence[Any]
    ) -> None:
        values = [variable.value for variable in variables]
        if jax := _jax_while_tracing(values):
            jax.call_on_host_if(condition, function, values)
        elif condition:
            _uncompiled(lambda: function([keras.ops.convert_to_numpy(each) for each in values]))()


def _jax_while_tracing(values: Sequence[Any]) -> Any:
    """Returns the module ``hora.frameworks.jax_collectives`` if JAX is tracing, else None."""
    if keras.backend.backend() != "jax":
        return None
    from hora.frameworks import jax_collectives  # Other backends need no JAX.

    return jax_collectives if jax_collectives.is_traced(values) else None


def _uncompiled(function: Callable[[], Any]) -> Any:
    """Excludes a function from ``torch.compile``, which would compile it for each step count."""
    torch = sys.modules.get("torch")
    return torch.compiler.disable(function) if torch and torch.compiler.is_compiling() else function
