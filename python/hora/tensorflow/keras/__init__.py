"""The API of ``hora.keras`` for ``tf.keras``.

It also supports Keras 2, which TensorFlow uses if ``TF_USE_LEGACY_KERAS=1`` is set.
"""

from __future__ import annotations

from hora.frameworks import basics
from hora.frameworks.basics import *  # noqa: F403
from hora.keras import (
    Adasum,
    Average,
    Compression,
    Compressor,
    DistributedOptimizer,
    Max,
    Min,
    PartialDistributedOptimizer,
    Product,
    Sum,
    allgather,
    allgather_object,
    allreduce,
    barrier,
    broadcast,
    broadcast_global_variables,
    broadcast_object,
    join,
    reducescatter,
)
from hora.tensorflow.keras import callbacks, elastic
from hora.tensorflow.keras.optimizer import load_model

__all__ = [
    "Adasum", "Average", "Compression", "Compressor", "DistributedOptimizer", "Max", "Min",
    "PartialDistributedOptimizer", "Product", "Sum", "allgather", "allgather_object", "allreduce",
    "barrier", "broadcast", "broadcast_global_variables", "broadcast_object", "callbacks",
    "elastic", "join", "load_model", "reducescatter",
]  # fmt: skip
__all__ += basics.__all__
