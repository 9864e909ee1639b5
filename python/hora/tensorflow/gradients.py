"""The gradient reduction on TensorFlow tensors."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora.gradients import GradientReducer
from hora.tensorflow.execution import query
from hora.tensorflow.operations import grouped_allreduce


class TensorFlowReducer(GradientReducer):
    """Reduces dense gradients and ``IndexedSlices``, eagerly or in a graph."""

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        if isinstance(gradient, tf.IndexedSlices):
            values = self.scale(gradient.values, factor)
            return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
        return gradient * (tf.cast(factor, gradient.dtype) if tf.is_tensor(factor) else factor)

    def densify(self, gradient: Any) -> Any:
        """Returns ``IndexedSlices`` as a dense tensor, and any other value unchanged."""
        is_sparse = isinstance(gradient, tf.IndexedSlices)
        return tf.convert_to_tensor(gradient) if is_sparse else gradient

    def _allreduce(self, gradients: list[Any], name: str) -> list[Any]:
        options = self.options
        # An empty tensor stands in for a missing gradient, so that a mismatch is detected.
        operands = [tf.zeros([0]) if each is None else each for each in gradients]
        results = grouped_allreduce(
            list(map(self.densify, operands)) if options.sparse_as_dense else operands,
            compression=options.compressor(), op=options.op, process_set=options.process_set,
            name=name,
        )  # fmt: skip
        pairs = zip(gradients, results, strict=True)
        return [None if gradient is None else result for gradient, result in pairs]

    def _size(self) -> Any:
        return query("the scaling of local gradients", lambda: len(self.options.process_set.ranks))

    def _zero_or_nan(self, gradients: list[Any]) -> Any:
        values = [each.values if isinstance(each, tf.IndexedSlices) else each for each in gradients]
        sums = (tf.cast(tf.reduce_sum(each * 0), tf.float32) for each in values)
        return sum(sums, tf.zeros([]))
