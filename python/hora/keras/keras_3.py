"""The methods of a distributed Keras 3 optimizer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import keras

from hora._internal.autograph import without_autograph
from hora.errors import UsageError
from hora.gradients import variable_id
from hora.keras.distribution import Distribution, distribution_of, innermost
from hora.keras.gradients import make_reducer


def prepare(optimizer: Any, distribution: Distribution) -> dict[str, Callable[..., Any]]:
    """Enables Keras' gradient accumulation if necessary. Returns the methods to replace."""
    passes = distribution.options.backward_passes_per_step
    for each in getattr(optimizer, "optimizers", [optimizer]) if passes > 1 else ():
        if each.built and not each.gradient_accumulation_steps:
            raise UsageError(
                f"DistributedOptimizer: backward_passes_per_step={passes} needs accumulators, but "
                "the optimizer is already built without them. Pass a new optimizer"
            )
        each.gradient_accumulation_steps = passes
    return {"apply": _apply}


@without_autograph
def _apply(optimizer: Any, grads: Sequence[Any], trainable_variables: Any = None) -> Any:
    variables = None if trainable_variables is None else list(trainable_variables)
    if not optimizer._hora_distribution.reduced:
        grads = _reduce(optimizer, grads, variables)
    return type(optimizer).apply(optimizer, grads, variables)


def unwrap(wrapper: Any) -> Any:
    """Returns the optimizer inside a ``LossScaleOptimizer``, ready to be wrapped again."""
    return wrapper.inner_optimizer


def loss_scale_methods(base: Any) -> dict[str, Callable[..., Any]]:
    """Returns methods for ``LossScaleOptimizer`` that reduce before they check for an overflow."""
    apply, stateless_apply = base.apply, base.stateless_apply

    @without_autograph
    def reduce_and_apply(self: Any, grads: Sequence[Any], trainable_variables: Any = None) -> Any:
        variables = None if trainable_variables is None else list(trainable_variables)
        return _with_reduced(self, grads, variables, lambda ready: apply(self, ready, variables))

    def reduce_and_apply_stateless(
        self: Any, optimizer_variables: Any, grads: Sequence[Any], trainable_variables: Any
    ) -> Any:
        return _with_reduced(
            self, grads, None,
            lambda ready: stateless_apply(self, optimizer_variables, ready, trainable_variables),
        )  # fmt: skip

    return {"apply": reduce_and_apply, "stateless_apply": reduce_and_apply_stateless}


def _with_reduced(
    optimizer: Any, grads: Sequence[Any], variables: Any, apply: Callable[[Sequence[Any]], Any]
) -> Any:
    distribution = distribution_of(optimizer)
    if distribution is None:
        return apply(grads)
    variables = variables or optimizer._trainable_variables
    grads = _reduce(innermost(optimizer), grads, variables, share_overflow=True)
    distribution.reduced = frozenset(map(variable_id, variables))
    try:
        return apply(grads)
    finally:
        distribution.reduced = frozenset()


def _reduce(
    optimizer: Any, grads: Sequence[Any], variables: Any, share_overflow: bool = False
) -> Sequence[Any]:
    variables = optimizer._trainable_variables if variables is None else variables
    if len(variables) != len(grads):
        raise UsageError(
            f"DistributedOptimizer: {len(grads)} gradients for {len(variables)} variables. Pass "
            "one gradient for each variable"
        )
    distribution: Distribution = optimizer._hora_distribution
    options = distribution.options
    reducer = make_reducer(options, keras.backend.backend())
    grads = reducer.reduce(grads, distribution.are_local(variables), share_overflow=share_overflow)
    passes = options.backward_passes_per_step
    if passes == 1:
        return grads
    factor = 1 if options.average_aggregated_gradients else passes  # Keras averages the passes.
    return [
        None if each is None else reducer.scale(reducer.densify(each), factor) for each in grads
    ]
