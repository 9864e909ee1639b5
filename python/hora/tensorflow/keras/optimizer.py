"""Gradient averaging for ``tf.keras`` optimizers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from hora.errors import UsageError
from hora.keras import optimizer as keras_3
from hora.ops import Average
from hora.tensorflow.tape import reduce_gradients


def DistributedOptimizer(
    optimizer: Any,
    *,
    op: int = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
) -> Any:
    """Works like ``hora.keras.DistributedOptimizer``. Keras 2 cannot accumulate gradients."""
    if hasattr(optimizer, "apply") or not hasattr(optimizer, "apply_gradients"):
        return keras_3.DistributedOptimizer(
            optimizer, op=op, backward_passes_per_step=backward_passes_per_step,
            average_aggregated_gradients=average_aggregated_gradients,
        )  # fmt: skip
    if backward_passes_per_step > 1:
        raise UsageError(
            f"backward_passes_per_step={backward_passes_per_step} needs Keras 3: "
            "unset TF_USE_LEGACY_KERAS"
        )
    precision = tf.keras.mixed_precision
    if precision.global_policy().name == "mixed_float16" and not isinstance(
        optimizer, precision.LossScaleOptimizer
    ):
        # Otherwise compile() wraps it, and a rank with an overflow would skip the allreduce.
        optimizer = precision.LossScaleOptimizer(optimizer)
    apply = optimizer.apply_gradients

    def apply_reduced(grads_and_vars: Iterable[Any], *args: Any, **kwargs: Any) -> Any:
        pairs = list(grads_and_vars)
        results = reduce_gradients([gradient for gradient, _ in pairs], op)
        variables = [variable for _, variable in pairs]
        return apply(zip(results, variables, strict=True), *args, **kwargs)

    optimizer.apply_gradients = apply_reduced
    return optimizer


def load_model(filepath: Any, custom_objects: Any = None, **options: Any) -> Any:
    """Works like ``hora.keras.load_model``."""
    model = tf.keras.models.load_model(filepath, custom_objects)
    if getattr(model, "optimizer", None) is not None:
        model.optimizer = DistributedOptimizer(model.optimizer, **options)
    return model
