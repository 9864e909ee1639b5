"""Batch normalization with the statistics of all ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from hora._internal.autograph import without_autograph
from hora.core.ops import Sum
from hora.frameworks.tensorflow.errors import usage_error
from hora.frameworks.tensorflow.operations import allreduce

__all__ = ["SyncBatchNormalization"]

_BatchNormalization = tf.keras.layers.BatchNormalization
_IS_KERAS_2 = hasattr(_BatchNormalization, "_calculate_mean_and_var")


class SyncBatchNormalization(_BatchNormalization):  # type: ignore[misc, valid-type]
    """A ``BatchNormalization`` layer that trains on the mean and variance of the global batch.

    Ranks may have different batch sizes. Inference does not communicate.
    """

    def __init__(self, fused: bool = False, **kwargs: Any) -> None:
        if fused is not False:
            raise usage_error(
                f"SyncBatchNormalization: fused={fused!r} is not supported. Remove the argument, "
                "and pass the others by keyword"
            )
        super().__init__(**kwargs, **({"fused": False} if _IS_KERAS_2 else {}))
        self.supports_jit = False

    if _IS_KERAS_2:

        @without_autograph
        def _calculate_mean_and_var(
            self, inputs: Any, reduction_axes: Sequence[int], keep_dims: bool, mask: Any = None
        ) -> list[Any]:
            moments = _global_moments(inputs, reduction_axes, mask)
            return moments if keep_dims else [tf.squeeze(each, reduction_axes) for each in moments]

    else:

        @without_autograph
        def _moments(self, inputs: Any, mask: Any) -> list[Any]:
            axes = list(self._reduction_axes)
            return [tf.squeeze(each, axes) for each in _global_moments(inputs, axes, mask)]


tf.keras.utils.register_keras_serializable("hora")(SyncBatchNormalization)


def _global_moments(inputs: Any, axes: Sequence[int], mask: Any) -> list[Any]:
    """Returns the mean and variance over ``axes`` and all ranks, with the axes kept as size 1."""
    weights = tf.ones_like(inputs)
    if mask is not None:
        weights *= tf.cast(mask, inputs.dtype)[..., None]
    count = tf.reduce_sum(weights, axes, keepdims=True)
    mean = tf.math.divide_no_nan(tf.reduce_sum(weights * inputs, axes, keepdims=True), count)
    deviations = tf.reduce_sum(weights * tf.square(inputs - mean), axes, keepdims=True)
    # In float32, the difference of squares below would lose the variance of data with a large mean.
    count, mean, deviations = (tf.cast(each, tf.float64) for each in (count, mean, deviations))
    sums = tf.stack([count, count * mean, deviations + count * tf.square(mean)])
    count, total, squares = tf.unstack(allreduce(sums, op=Sum), num=3)
    mean = tf.math.divide_no_nan(total, count)
    variance = tf.maximum(tf.math.divide_no_nan(squares, count) - tf.square(mean), 0)
    return [tf.cast(mean, inputs.dtype), tf.cast(variance, inputs.dtype)]
