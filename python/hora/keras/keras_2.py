"""The methods of a distributed Keras 2 optimizer, including those in ``optimizers.legacy``.

As in Horovod, ``compute_gradients`` returns reduced gradients. ``apply_gradients`` reduces its
gradients unless it follows such a call for the same variables.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import tensorflow as tf
import tf_keras

from hora._internal.autograph import without_autograph
from hora.frameworks.double_reduction import warn_about_second_reduction
from hora.frameworks.gradients import variable_id
from hora.frameworks.tensorflow.gradients import TensorFlowReducer
from hora.keras.distribution import Distribution, distribution_of, innermost, learning_rate_variable


class Accumulator:
    """Sums the gradients of several backward passes on this rank.

    Attributes:
        counter: The number of passes since the last reduction.
        sums: The sum for each variable, by its identity.
    """

    def __init__(self) -> None:
        with tf.init_scope():
            self.counter = tf.Variable(0, trainable=False)
        self.sums: dict[int, Any] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Accumulator, ()

    def add(
        self,
        pairs: Sequence[tuple[Any, Any]],
        passes: int,
        reduce: Callable[[list[Any]], list[Any]],
    ) -> list[Any]:
        """Adds the gradients. Returns ``reduce`` of the sums after the last pass, else zeros."""
        sums = [None if gradient is None else self._add(gradient, v) for gradient, v in pairs]
        present = [each for each in sums if each is not None]

        def finish() -> list[Any]:
            reduced = reduce([None if each is None else each.read_value() for each in sums])
            for each in (self.counter, *present):
                each.assign(tf.zeros_like(each))
            return [each for each in reduced if each is not None]

        def zeros() -> list[Any]:
            return [tf.zeros_like(each) for each in present]

        is_last = self.counter.assign_add(1) >= passes
        results = iter(tf.nest.flatten(tf.cond(is_last, finish, zeros)))
        return [None if each is None else next(results) for each in sums]

    def _add(self, gradient: Any, variable: Any) -> Any:
        key = variable_id(variable)
        if key not in self.sums:
            with tf.init_scope():
                zeros = tf.zeros(variable.shape, gradient.dtype)
                self.sums[key] = tf.Variable(zeros, trainable=False)
        self.sums[key].assign_add(tf.convert_to_tensor(gradient))
        return self.sums[key]


def prepare(optimizer: Any, distribution: Distribution) -> dict[str, Callable[..., Any]]:
    """Creates the accumulator if necessary. Returns the methods to replace."""
    if distribution.options.backward_passes_per_step > 1:
        optimizer._agg_helper = _accumulator(distribution)  # Horovod's name
    methods: dict[str, Callable[..., Any]] = {
        "apply_gradients": _apply_gradients,
        "compute_gradients": _compute_gradients,
        "_compute_gradients": _compute_gradients,
    }
    if hasattr(optimizer, "get_gradients"):
        methods["get_gradients"] = _get_gradients
    return methods


def unwrap(wrapper: Any) -> Any:
    """Returns the optimizer inside a ``LossScaleOptimizer``, ready to be wrapped again."""
    optimizer = wrapper.inner_optimizer
    optimizer._is_wrapped_by_loss_scale_optimizer = False
    for name in ("loss_scale", "base_optimizer"):  # The wrapper adds them to its checkpoints.
        tf.__internal__.tracking.AutoTrackable._delete_tracking(optimizer, name)
    return optimizer


def loss_scale_methods(base: Any) -> dict[str, Callable[..., Any]]:
    """Returns methods for ``LossScaleOptimizer`` that reduce before they check for an overflow."""
    apply_gradients = base.apply_gradients

    @without_autograph
    def reduce_and_apply(
        self: Any, grads_and_vars: Iterable[Any], *args: Any, **kwargs: Any
    ) -> Any:
        distribution = distribution_of(self)
        if distribution is None:
            return apply_gradients(self, grads_and_vars, *args, **kwargs)
        pairs = _reduce(self, list(grads_and_vars), share_overflow=True)
        try:
            return apply_gradients(self, pairs, *args, **kwargs)
        finally:
            distribution.reduced = frozenset()

    return {"apply_gradients": reduce_and_apply}


@without_autograph
def _compute_gradients(optimizer: Any, *args: Any, **kwargs: Any) -> list[Any]:
    base = type(optimizer)
    compute = getattr(base, "_compute_gradients", None) or base.compute_gradients
    return _reduce_early(optimizer, list(compute(optimizer, *args, **kwargs)))


@without_autograph
def _get_gradients(optimizer: Any, loss: Any, params: Any) -> list[Any]:
    gradients = type(optimizer).get_gradients(optimizer, loss, params)
    pairs = list(zip(gradients, tf.nest.flatten(params), strict=True))
    return [gradient for gradient, _ in _reduce_early(optimizer, pairs)]


def _reduce_early(optimizer: Any, pairs: list[Any]) -> list[Any]:
    if getattr(optimizer, "_is_wrapped_by_loss_scale_optimizer", False):
        return pairs  # The wrapper reduces them after it has removed the loss scale.
    return _reduce(optimizer, pairs)


@without_autograph
def _apply_gradients(
    optimizer: Any, grads_and_vars: Iterable[Any], *args: Any, **kwargs: Any
) -> Any:
    distribution: Distribution = optimizer._hora_distribution
    pairs = list(grads_and_vars)
    identities = {variable_id(variable) for _, variable in pairs}
    if not identities <= distribution.reduced:
        pairs = _reduce(optimizer, pairs)
    distribution.reduced -= identities

    def apply() -> Any:
        return type(optimizer).apply_gradients(optimizer, pairs, *args, **kwargs)

    if distribution.options.backward_passes_per_step == 1:
        return apply()

    def step() -> None:
        apply()

    def skip() -> None:
        optimizer.iterations.assign_add(1)

    tf.cond(tf.equal(_accumulator(distribution).counter, 0), step, skip)
    is_legacy = isinstance(optimizer, tf_keras.optimizers.legacy.Optimizer)
    return tf.no_op() if is_legacy else optimizer.iterations  # as the class's own method does


def _reduce(optimizer: Any, pairs: list[Any], share_overflow: bool = False) -> list[Any]:
    """Returns the (gradient, variable) pairs with reduced gradients, and records that."""
    distribution: Distribution = innermost(optimizer)._hora_distribution
    options = distribution.options
    variables = [variable for _, variable in pairs]
    passes = options.backward_passes_per_step
    is_local = distribution.are_local(variables)
    warn_about_second_reduction(options, variables, is_local)
    reducer = TensorFlowReducer(options)

    def reduce(gradients: list[Any]) -> list[Any]:
        reduced = reducer.reduce(
            gradients,
            variables,
            is_local,
            share_overflow=share_overflow,
            check=distribution.replica_check,
            learning_rate=learning_rate_variable(optimizer),
        )
        if passes == 1 or not options.average_aggregated_gradients:
            return reduced
        return [None if each is None else reducer.scale(each, 1 / passes) for each in reduced]

    if passes == 1:
        gradients = reduce([gradient for gradient, _ in pairs])
    else:
        gradients = _accumulator(distribution).add(pairs, passes, reduce)
    distribution.reduced |= set(map(variable_id, variables))
    return list(zip(gradients, variables, strict=True))


def _accumulator(distribution: Distribution) -> Accumulator:
    if distribution.accumulator is None:
        distribution.accumulator = Accumulator()
    accumulator: Accumulator = distribution.accumulator
    return accumulator
