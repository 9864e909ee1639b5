"""Horovod's API for TensorFlow: ``import hora.tensorflow as hvd``.

    hvd.init()
    …
    tape = hvd.DistributedGradientTape(tape)
    gradients = tape.gradient(loss, model.trainable_variables)

For ``model.fit``, use ``hora.tensorflow.keras``.
"""

from __future__ import annotations

from hora import runtime
from hora.arrays import barrier
from hora.ops import Adasum, Average, Max, Min, Product, Sum
from hora.runtime import *  # noqa: F403
from hora.tensorflow.operations import (
    allgather,
    allreduce,
    alltoall,
    broadcast,
    broadcast_variables,
    grouped_allreduce,
    reducescatter,
)
from hora.tensorflow.tape import DistributedGradientTape

__all__ = [
    "Adasum", "Average", "DistributedGradientTape", "Max", "Min", "Product", "Sum", "allgather",
    "allreduce", "alltoall", "barrier", "broadcast", "broadcast_variables", "grouped_allreduce",
    "reducescatter",
]  # fmt: skip
__all__ += runtime.__all__
