"""Gradient averaging for Keras 3 optimizers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import keras

import hora
from hora.errors import UsageError
from hora.ops import Average

__all__ = ["DistributedOptimizer", "load_model"]


def DistributedOptimizer(
    optimizer: Any,
    *,
    op: int = Average,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
) -> Any:
    """Returns ``optimizer``, patched to reduce gradients over all ranks before applying them.

    The optimizer keeps its class, so saved models load without hora. Under "mixed_float16" it is
    wrapped in a ``LossScaleOptimizer``, so a custom training loop must call ``scale_loss``; an
    overflow on one rank makes all ranks skip that step. The gradients of
    ``backward_passes_per_step`` passes are summed, or averaged if ``average_aggregated_gradients``.
    """
    if not hasattr(optimizer, "apply"):
        raise UsageError(f"DistributedOptimizer needs a Keras 3 optimizer, not {optimizer!r}")
    scaled = keras.optimizers.LossScaleOptimizer
    factor = 1
    if backward_passes_per_step > 1:
        inner = optimizer.inner_optimizer if isinstance(optimizer, scaled) else optimizer
        inner.gradient_accumulation_steps = backward_passes_per_step  # Keras averages them.
        factor = 1 if average_aggregated_gradients else backward_passes_per_step
    if keras.config.dtype_policy().name == "mixed_float16" and not isinstance(optimizer, scaled):
        # Otherwise compile() wraps it, and a rank with an overflow would skip the allreduce.
        optimizer = scaled(optimizer)
    apply, stateless_apply = optimizer.apply, optimizer.stateless_apply

    def reduce_gradients(grads: Sequence[Any]) -> list[Any]:
        # An empty tensor stands in for a missing gradient, so that a mismatch is detected.
        results = _allreduce(
            [keras.ops.zeros((0,)) if grad is None else grad for grad in grads], op
        )
        results = results if factor == 1 else [grad * factor for grad in results]
        return [None if local is None else grad for local, grad in zip(grads, results, strict=True)]

    def apply_reduced(grads: Sequence[Any], trainable_variables: Any = None) -> None:
        apply(reduce_gradients(grads), trainable_variables)

    def apply_without_state(optimizer_variables: Any, grads: Any, trainable_variables: Any) -> Any:
        return stateless_apply(optimizer_variables, reduce_gradients(grads), trainable_variables)

    optimizer.apply = apply_reduced
    if isinstance(optimizer, scaled):  # On JAX, only this class bypasses apply.
        optimizer.stateless_apply = apply_without_state
    return optimizer


def load_model(filepath: Any, custom_objects: Any = None, **options: Any) -> Any:
    """Loads a model and passes its optimizer to ``DistributedOptimizer`` with ``options``.

    A model that Keras' own ``load_model`` returns does not reduce its gradients.
    """
    model = keras.saving.load_model(filepath, custom_objects)
    if getattr(model, "optimizer", None) is not None:
        model.optimizer = DistributedOptimizer(model.optimizer, **options)
    return model


def _allreduce(gradients: list[Any], op: int) -> Sequence[Any]:
    """Reduces the gradients. Also works inside a function that Keras compiles."""
    if not gradients:
        return []

    def reduce(*arrays: Any) -> list[Any]:
        return hora.grouped_allreduce(arrays, name="gradients", op=op)

    if keras.backend.backend() == "tensorflow":
        from hora.tensorflow.operations import grouped_allreduce

        return grouped_allreduce(gradients, op=op, name="gradients")
    if keras.backend.backend() == "jax":
        import jax

        shapes = [jax.ShapeDtypeStruct(gradient.shape, gradient.dtype) for gradient in gradients]
        results: Sequence[Any] = jax.experimental.io_callback(
            reduce, shapes, *gradients, ordered=True
        )
        return results
    return reduce(*gradients)
