"""The gradient reduction for each Keras backend."""

from __future__ import annotations

from typing import Any

import keras

from hora import arrays
from hora.gradients import GradientOptions, GradientReducer


def make_reducer(options: GradientOptions, backend: str) -> GradientReducer:
    """Returns the reducer for the tensors of a Keras backend."""
    if backend != "tensorflow":
        return ArrayReducer(options)
    from hora.tensorflow.gradients import TensorFlowReducer  # Other backends need no TensorFlow.

    return TensorFlowReducer(options)


class ArrayReducer(GradientReducer):
    """Reduces dense PyTorch or JAX gradients, also inside a function that JAX compiles."""

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        is_tensor = keras.ops.is_tensor(factor)
        return gradient * (keras.ops.cast(factor, gradient.dtype) if is_tensor else factor)

    def _allreduce(self, gradients: list[Any], name: str) -> list[Any]:
        options, compressor = self.options, self.options.compressor()
        # An empty tensor stands in for a missing gradient, so that a mismatch is detected.
        operands = [keras.ops.zeros((0,)) if each is None else each for each in gradients]
        compressed, contexts = zip(*map(compressor.compress, operands), strict=True)
        reduced = arrays.grouped_allreduce(
            compressed, name=name, op=options.op, process_set=options.process_set
        )
        pairs = zip(gradients, map(compressor.decompress, reduced, contexts), strict=True)
        return [None if gradient is None else result for gradient, result in pairs]

    def _size(self) -> int:
        return len(self.options.process_set.ranks)

    def _zero_or_nan(self, gradients: list[Any]) -> Any:
        sums = (keras.ops.cast(keras.ops.sum(each * 0), "float32") for each in gradients)
        return sum(sums, keras.ops.zeros((), "float32"))
