"""The methods of a distributed Keras 3 optimizer."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras

from hora import runtime
from hora._internal.autograph import without_autograph
from hora._internal.script_warnings import warn
from hora.errors import UsageError
from hora.frameworks.double_reduction import warn_about_second_reduction
from hora.frameworks.gradients import variable_id
from hora.keras import accumulation
from hora.keras.distribution import Distribution, distribution_of, innermost, learning_rate_variable
from hora.keras.gradients import make_reducer


def prepare(optimizer: Any, distribution: Distribution) -> dict[str, Callable[..., Any]]:
    """Enables Keras' gradient accumulation if necessary. Returns the methods to replace."""
    if (passes := distribution.options.backward_passes_per_step) > 1:
        accumulation.set_passes_per_step(optimizer, passes)
    return {"apply": _apply, "load_own_variables": _load_own_variables}


@without_autograph
def _apply(optimizer: Any, grads: Sequence[Any], trainable_variables: Any = None) -> Any:
    variables = None if trainable_variables is None else list(trainable_variables)
    distribution: Distribution = optimizer._hora_distribution
    if not distribution.reduced:
        updated = _updated_variables(optimizer, grads, variables)
        if updated and not optimizer.built:
            optimizer.build(updated)
            optimizer.built = True
        if _accumulates(optimizer):
            grads = _accumulate(optimizer, grads, updated)
        else:
            grads = _reduce(optimizer, grads, updated)
    return type(optimizer).apply(optimizer, grads, variables)


def _load_own_variables(optimizer: Any, store: Any) -> None:
    type(optimizer).load_own_variables(optimizer, store)
    if runtime.is_initialized() and runtime.size() > 1 and accumulation.has_partial_sums(optimizer):
        warn(
            "DistributedOptimizer: the optimizer was saved between two updates, so it has only the "
            "gradients that the saving rank had accumulated. To resume exactly, save after a "
            "multiple of backward_passes_per_step batches, or load each rank's own file",
        )


def unwrap(wrapper: Any) -> Any:
    """Returns the optimizer inside a ``LossScaleOptimizer``, ready to be wrapped again."""
    return wrapper.inner_optimizer


def loss_scale_methods(base: Any) -> dict[str, Callable[..., Any]]:
    """Returns methods for ``LossScaleOptimizer`` that reduce before they check for an overflow."""
    apply = base.apply
    stateless_apply = base.stateless_apply

    @without_autograph
    def reduce_and_apply(self: Any, grads: Sequence[Any], trainable_variables: Any = None) -> Any:
        variables = None if trainable_variables is None else list(trainable_variables)
        return _with_reduced(self, grads, variables, lambda ready: apply(self, ready, variables))

    def reduce_and_apply_stateless(
        self: Any, optimizer_variables: Any, grads: Sequence[Any], trainable_variables: Any
    ) -> Any:
        def apply_reduced(ready: Sequence[Any]) -> Any:
            return stateless_apply(self, optimizer_variables, ready, trainable_variables)

        if distribution_of(self) is None or not self.built:  # Keras reports the latter.
            return apply_reduced(grads)
        # The replica check reads the variables, which have no values of their own in JAX's fit.
        values = [
            *zip(self._trainable_variables, trainable_variables, strict=False),
            *zip(self.variables, optimizer_variables, strict=False),
        ]
        with keras.StatelessScope(values):
            return _with_reduced(self, grads, None, apply_reduced)

    return {"apply": reduce_and_apply, "stateless_apply": reduce_and_apply_stateless}


def _with_reduced(
    optimizer: Any, grads: Sequence[Any], variables: Any, apply: Callable[[Sequence[Any]], Any]
) -> Any:
    distribution = distribution_of(optimizer)
    if distribution is None:
        return apply(grads)
    variables = _updated_variables(optimizer, grads, variables)
    if _accumulates(optimizer):  # All ranks must skip the same passes.
        return apply(make_reducer(distribution.options).share_overflow(grads))
    grads = _reduce(optimizer, grads, variables, share_overflow=True)
    distribution.reduced = frozenset(map(variable_id, variables))
    try:
        return apply(grads)
    finally:
        distribution.reduced = frozenset()


def _updated_variables(optimizer: Any, grads: Sequence[Any], variables: Any) -> list[Any]:
    variables = optimizer._trainable_variables if variables is None else variables
    if len(variables) != len(grads):
        raise UsageError(
            f"DistributedOptimizer: {len(grads)} gradients for {len(variables)} variables. Pass "
            "one gradient for each variable"
        )
    return list(variables)


def _accumulates(optimizer: Any) -> bool:
    passes = innermost(optimizer)._hora_distribution.options.backward_passes_per_step
    parts = accumulation.parts_of(optimizer)
    return passes > 1 or any(part.gradient_accumulation_steps for part in parts)


def _accumulate(optimizer: Any, grads: Sequence[Any], variables: list[Any]) -> list[Any]:
    """Returns the gradients to apply. Only the last pass of a step communicates."""
    distribution: Distribution = optimizer._hora_distribution
    options = distribution.options
    reducer = make_reducer(distribution.options)
    passes = options.backward_passes_per_step
    factor = 1 if options.average_aggregated_gradients else passes  # Keras averages the passes.
    results = [reducer.densify(gradient) for gradient in grads]
    for index, variable in enumerate(variables):
        if factor != 1 and results[index] is not None and not accumulation.overwrites(variable):
            results[index] = reducer.scale(results[index], factor)
    for part in accumulation.parts_of(optimizer):
        known = part._trainable_variables_indices
        indices = [i for i, each in enumerate(variables) if part._var_key(each) in known]
        own = [results[i] for i in indices]
        updated = [variables[i] for i in indices]
        reduce = functools.partial(_reduce, optimizer, variables=updated, accumulates=True)
        if part.gradient_accumulation_steps:
            own = accumulation.reduce_on_last_pass(part, own, updated, reduce)
        elif passes == 1:
            own = reduce(own)
        else:  # A function of a MultiOptimizer has returned this part after prepare().
            raise UsageError(
                f"DistributedOptimizer: backward_passes_per_step={passes} needs accumulators in "
                f"the optimizer '{part.name}'. Pass it gradient_accumulation_steps={passes}"
            )
        for index, gradient in zip(indices, own, strict=True):
            results[index] = gradient
    return results


def _reduce(
    optimizer: Any,
    grads: Sequence[Any],
    variables: list[Any],
    share_overflow: bool = False,
    accumulates: bool = False,
) -> list[Any]:
    distribution: Distribution = innermost(optimizer)._hora_distribution
    is_local = distribution.are_local(variables)
    warn_about_second_reduction(distribution.options, variables, is_local)
    return make_reducer(distribution.options, None if accumulates else distribution).reduce(
        grads,
        variables,
        is_local,
        share_overflow=share_overflow,
        check=distribution.replica_check,
        learning_rate=learning_rate_variable(optimizer),
    )
