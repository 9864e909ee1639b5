"""A gradient tape whose gradients are averaged over the ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from hora.ops import Average
from hora.tensorflow.operations import grouped_allreduce

__all__ = ["DistributedGradientTape"]


class DistributedGradientTape:
    """Wraps a ``tf.GradientTape``, during its recording or after it."""

    def __init__(self, tape: tf.GradientTape, op: int = Average) -> None:
        self._tape = tape
        self._op = op

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tape, name)

    def __enter__(self) -> DistributedGradientTape:
        self._tape.__enter__()
        return self

    def __exit__(self, *failure: Any) -> Any:
        return self._tape.__exit__(*failure)

    def gradient(self, target: Any, sources: Any, *args: Any, **kwargs: Any) -> Any:
        """As of ``tf.GradientTape``, over all ranks."""
        gradients = self._tape.gradient(target, sources, *args, **kwargs)
        flat = reduced(tf.nest.flatten(gradients), self._op)
        return tf.nest.pack_sequence_as(gradients, flat)


def reduced(gradients: Sequence[Any], op: int) -> list[Any]:
    """Over all ranks; None stays where a variable has no gradient."""
    if all(gradient is None for gradient in gradients):
        return list(gradients)
    # It keeps its place, so that ranks notice if they differ in that.
    there = [tf.zeros([0]) if gradient is None else gradient for gradient in gradients]
    results = grouped_allreduce(there, op=op, name="gradients")
    return [None if own is None else one for own, one in zip(gradients, results, strict=True)]
