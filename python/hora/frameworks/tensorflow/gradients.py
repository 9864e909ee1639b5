"""The gradient reduction on TensorFlow tensors."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from hora.frameworks.buckets import plan_buckets
from hora.frameworks.gradients import ErrorContext, GradientListReducer
from hora.frameworks.tensorflow.collectives import Reduction
from hora.frameworks.tensorflow.execution import call_on_host, query
from hora.frameworks.tensorflow.operations import reduce_group


class TensorFlowReducer(GradientListReducer):
    """Reduces dense gradients and ``IndexedSlices``, eagerly or in a graph."""

    def scale(self, gradient: Any, factor: Any) -> Any:
        """Multiplies a gradient by a scalar."""
        if isinstance(gradient, tf.IndexedSlices):
            values = self.scale(gradient.values, factor)
            return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
        return gradient * (tf.cast(factor, gradient.dtype) if tf.is_tensor(factor) else factor)

    def densify(self, gradient: Any) -> Any:
        """Returns ``IndexedSlices`` as a dense tensor, and any other value unchanged."""
        return tf.convert_to_tensor(gradient) if self._is_sparse(gradient) else gradient

    def _is_sparse(self, gradient: Any) -> bool:
        return isinstance(gradient, tf.IndexedSlices)

    def _empty(self, dtype: Any) -> Any:
        return tf.zeros([0], dtype if tf.as_dtype(dtype).is_floating else tf.float32)

    def _allreduce(
        self, tensors: list[Any], name: str, error_context: ErrorContext, variables: Sequence[Any]
    ) -> list[Any]:
        op = self.options.op
        process_set = self.options.process_set
        buckets = plan_buckets(variables, op)
        reduction = Reduction(process_set, op, error_context=error_context, buckets=buckets)
        return reduce_group(tensors, reduction, name)

    def _size(self) -> Any:
        return query("the scaling of local gradients", super()._size)

    def _zero_or_nan(self, gradients: list[Any]) -> Any:
        values = [each.values if isinstance(each, tf.IndexedSlices) else each for each in gradients]
        sums = (tf.cast(tf.reduce_sum(each * 0), tf.float32) for each in values)
        return sum(sums, tf.zeros([]))

    def _flag_from_host(self, function: Callable[[], bool]) -> Any:
        return tf.cast(query("allreduce", lambda: int(function())), tf.float32)

    def _call_on_host_if(
        self, condition: Any, function: Callable[[Sequence[Any]], None], variables: Sequence[Any]
    ) -> None:
        def call() -> None:
            call_on_host(function, [tf.convert_to_tensor(each) for each in variables])

        tf.cond(condition, call, lambda: None)
