"""Detects a broadcast of variables that does not reach a Keras ``Normalization`` layer."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import numpy
import tensorflow as tf

from hora import runtime
from hora._internal.script_warnings import warn
from hora.errors import DivergenceWarning
from hora.frameworks.gradients import path_of
from hora.frameworks.tensorflow.execution import call_on_host


@contextlib.contextmanager
def warning_of_stale_statistics(variables: Sequence[Any]) -> Iterator[None]:
    """Warns if the block changes the variables of a ``Normalization`` layer.

    The layer computes with constant copies, and a variable does not refer to its layer.
    """
    statistics = [
        variable
        for pair in itertools.pairwise(variables)
        if [path_of(each).rpartition("/")[2] for each in pair] == ["mean", "variance"]
        for variable in pair
        if not variable.trainable
    ]
    before = list(map(tf.convert_to_tensor, statistics))
    yield

    def compare(arrays: Sequence[Any]) -> None:
        if not all(map(numpy.array_equal, arrays, arrays[len(statistics) :])):
            warn(
                f"the broadcast has changed the statistics of a Normalization layer on rank "
                f"{runtime.rank()}, but the layer still computes with the previous ones. Call its "
                "finalize_state() before a tf.function uses it, or adapt it on the same data on "
                "all ranks",
                DivergenceWarning,
            )

    if statistics:
        call_on_host(compare, [*before, *map(tf.convert_to_tensor, statistics)])
