"""Lets an optimizer of Keras average its gradients over the ranks."""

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
    """Returns the same optimizer, which reduces gradients over all ranks before it applies them.

    It stays of its class, so that saved models open without hora. Under "mixed_float16" it becomes
    a ``LossScaleOptimizer``, so a loop of your own has to call ``scale_loss``; an overflow on one
    rank makes all ranks leave out the same step. Gradients of several backward passes are added up,
    or averaged, before a step is taken.
    """
    if not hasattr(optimizer, "apply"):
        raise UsageError(f"DistributedOptimizer takes an optimizer of Keras 3, not {optimizer!r}")
    scaled = keras.optimizers.LossScaleOptimizer
    factor = 1
    if backward_passes_per_step > 1:
        stepping = optimizer.inner_optimizer if isinstance(optimizer, scaled) else optimizer
        stepping.gradient_accumulation_steps = backward_passes_per_step  # which averages
        factor = 1 if average_aggregated_gradients else backward_passes_per_step
    if keras.config.dtype_policy().name == "mixed_float16" and not isinstance(optimizer, scaled):
        # Else compile() does so, and a rank whose own gradients overflow would not meet the others.
        optimizer = scaled(optimizer)
    apply, stateless_apply = optimizer.apply, optimizer.stateless_apply

    def of_all_ranks(grads: Sequence[Any]) -> list[Any]:
        # What has no gradient keeps its place, so that ranks notice if they differ in that.
        found = _reduced([keras.ops.zeros((0,)) if one is None else one for one in grads], op)
        found = found if factor == 1 else [one * factor for one in found]
        return [None if own is None else one for own, one in zip(grads, found, strict=True)]

    def apply_reduced(grads: Sequence[Any], trainable_variables: Any = None) -> None:
        apply(of_all_ranks(grads), trainable_variables)

    def apply_without_state(optimizer_variables: Any, grads: Any, trainable_variables: Any) -> Any:
        return stateless_apply(optimizer_variables, of_all_ranks(grads), trainable_variables)

    optimizer.apply = apply_reduced
    if isinstance(optimizer, scaled):  # on JAX it does not call apply, as others do
        optimizer.stateless_apply = apply_without_state
    return optimizer


def load_model(filepath: Any, custom_objects: Any = None, **options: Any) -> Any:
    """Loads a saved model, and gives its optimizer to ``DistributedOptimizer`` with these options.

    What Keras' own function loads trains alone.
    """
    model = keras.saving.load_model(filepath, custom_objects)
    if getattr(model, "optimizer", None) is not None:
        model.optimizer = DistributedOptimizer(model.optimizer, **options)
    return model


def _reduced(gradients: list[Any], op: int) -> Sequence[Any]:
    """Also where they are a part of what Keras compiles."""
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
        found: Sequence[Any] = jax.experimental.io_callback(
            reduce, shapes, *gradients, ordered=True
        )
        return found
    return reduce(*gradients)
