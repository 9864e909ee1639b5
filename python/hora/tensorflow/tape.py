"""A gradient tape whose gradients are averaged over the ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from hora.ops import Average
from hora.tensorflow.operations import grouped_allreduce

__all__ = ["DistributedGradientTape"]


class DistributedGradientTape:
    """A wrapper for a ``tf.GradientTape``, which may be recording or finished."""

    def __init__(self, tape: tf.GradientTape, op: int = Average) -> None:
        self._tape = tape
        self._op = op

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tape, name)

    def __enter__(self) -> DistributedGradientTape:
        self._tape.__enter__()
        return self

    def __exit__(self, *exc_info: Any) -> Any:
        return self._tape.__exit__(*exc_info)

    def gradient(self, target: Any, sources: Any, *args: Any, **kwargs: Any) -> Any:
        """Computes the gradients like ``tf.GradientTape`` and reduces them over all ranks."""
        gradients = self._tape.gradient(target, sources, *args, **kwargs)
        flat = reduce_gradients(tf.nest.flatten(gradients), self._op)
        return tf.nest.pack_sequence_as(gradients, flat)


def reduce_gradients(gradients: Sequence[Any], op: int) -> list[Any]:
    """Reduces the gradients over all ranks. None entries stay None."""
    if all(gradient is None for gradient in gradients):
        return list(gradients)
    # An empty tensor stands in for a missing gradient, so that a mismatch is detected.
    dense = [tf.zeros([0]) if gradient is None else gradient for gradient in gradients]
    results = grouped_allreduce(dense, op=op, name="gradients")
    return [
        None if local is None else result for local, result in zip(gradients, results, strict=True)
    ]
