"""Gradient accumulation in Keras 3: each rank sums its passes, and the last pass sends the sum.

The partial sums are Keras' own accumulators (``gradient_accumulation_steps``). Between two updates
they differ between the ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import keras

from hora.errors import UsageError
from hora.keras.distribution import innermost


def parts_of(optimizer: Any) -> list[Any]:
    """Returns the optimizers that update weights: those of a ``MultiOptimizer``, or one."""
    inner = innermost(optimizer)
    is_multi = hasattr(type(inner), "optimizers")
    return list(getattr(inner, "optimizers", [])) if is_multi else [inner]


def accumulators_of(optimizer: Any) -> list[Any]:
    """Returns the variables with the partial sums. Keras 2 optimizers have none."""
    return [v for part in parts_of(optimizer) for v in getattr(part, "_accumulated_gradients", [])]


def pass_counts(optimizer: Any) -> list[int]:
    """Returns the number of applied passes for each part that has accumulators."""
    return [_passes(part) for part in parts_of(optimizer) if accumulators_of(part)]


def has_partial_sums(optimizer: Any) -> bool:
    """Returns whether passes have been accumulated since the last update."""
    parts = [part for part in parts_of(optimizer) if accumulators_of(part)]
    return any(_passes(part) % part.gradient_accumulation_steps for part in parts)


def set_passes_per_step(optimizer: Any, passes: int) -> None:
    """Makes the optimizer accumulate ``passes`` gradients for each update."""
    for part in parts_of(optimizer):
        if part.built and not hasattr(part, "_accumulated_gradients"):
            raise UsageError(
                f"DistributedOptimizer: backward_passes_per_step={passes} needs accumulators, but "
                "the optimizer is already built without them. Pass a new optimizer"
            )
        previous, part.gradient_accumulation_steps = part.gradient_accumulation_steps or 1, passes
        # Keras has one counter. A learning rate schedule reads it as the number of passes, and
        # the update rule divides it to get the number of updates. The schedule takes precedence.
        has_schedule = isinstance(
            part._learning_rate, keras.optimizers.schedules.LearningRateSchedule
        )
        if part.built and previous != passes and not has_schedule:
            updates, pending = divmod(_passes(part), previous)
            _pass_counter(part).assign(updates * passes + min(pending, passes - 1))


def reduce_on_last_pass(
    part: Any,
    grads: Sequence[Any],
    variables: Sequence[Any],
    reduce: Callable[[list[Any]], list[Any]],
) -> list[Any]:
    """Returns the dense gradients that ``part`` should apply in this pass.

    In the last pass of a step, they are ``reduce`` of the sums of all passes, and the accumulators
    are zero. In other passes they are ``grads``, which Keras adds to the accumulators.
    """
    present = [index for index, gradient in enumerate(grads) if gradient is not None]
    sums = {i: part._accumulated_gradients[part._get_variable_index(variables[i])] for i in present}

    def total(index: int) -> Any:
        gradient = grads[index]
        earlier = sums[index].value
        if overwrites(variables[index]):
            return keras.ops.maximum(gradient, earlier)
        scale = part.loss_scale_factor  # Keras removes it before it accumulates.
        return gradient + (earlier if scale is None else earlier * scale)

    def last_pass() -> tuple[list[Any], list[Any]]:
        reduced = reduce([total(i) if i in sums else None for i in range(len(grads))])
        return [reduced[i] for i in present], [keras.ops.zeros_like(sums[i].value) for i in present]

    def other_pass() -> tuple[list[Any], list[Any]]:
        return [grads[i] for i in present], [keras.ops.convert_to_tensor(sums[i]) for i in present]

    is_last = (_pass_counter(part) + 1) % part.gradient_accumulation_steps == 0
    applied, remaining = keras.ops.cond(is_last, last_pass, other_pass)
    results = list(grads)
    for index, gradient, value in zip(present, applied, remaining, strict=True):
        results[index] = gradient
        sums[index].assign(value)
    return results


def overwrites(variable: Any) -> bool:
    """Returns whether Keras replaces the variable with its largest gradient, as in float8."""
    return bool(getattr(variable, "overwrite_with_gradient", False))


def _passes(part: Any) -> int:
    return int(_pass_counter(part).numpy())


def _pass_counter(part: Any) -> Any:
    if not hasattr(part, "_iterations"):  # Its schedules would count passes instead of updates.
        raise UsageError(
            f"DistributedOptimizer: Keras {keras.__version__} does not count the passes of a "
            "gradient accumulation apart from its updates. Install Keras 3.5 or newer"
        )
    return part._iterations
