"""The gradient reduction for each Keras backend."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import keras

from hora import arrays
from hora.frameworks.gradients import ErrorContext, GradientListReducer, GradientOptions


def make_reducer(options: GradientOptions) -> GradientListReducer:
    """Returns the reducer for the tensors of Keras 3's backend."""
    if keras.backend.backend() != "tensorflow":
        return ArrayReducer(options)
    from hora.frameworks.tensorflow import gradients  # Other backends need no TensorFlow.

    return gradients.TensorFlowReducer(options)


class ArrayReducer(GradientListReducer):
    """Reduces dense PyTorch or JAX gradients, also inside a function that JAX compiles."""

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        is_tensor = keras.ops.is_tensor(factor)
        return gradient * (keras.ops.cast(factor, gradient.dtype) if is_tensor else factor)

    def _empty(self, dtype: Any) -> Any:
        return keras.ops.zeros((0,), dtype)

    def _allreduce(self, tensors: list[Any], name: str, error_context: ErrorContext) -> list[Any]:
        op, process_set = self.options.op, self.options.process_set
        with error_context():
            return arrays.grouped_allreduce(tensors, name=name, op=op, process_set=process_set)

    def _size(self) -> int:
        return len(self.options.process_set.ranks)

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
