"""Data-parallel ``model.fit`` for Keras 3 on TensorFlow, JAX or PyTorch.

import hora.keras as hvd

hvd.init()
model.compile(optimizer=hvd.DistributedOptimizer(keras.optimizers.Adam()), loss=…)
model.fit(…, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(0)])
"""

from __future__ import annotations

from hora.compression import Compression, Compressor
from hora.core.ops import Adasum, Average, Max, Min, Product, Sum
from hora.frameworks import basics
from hora.frameworks.basics import *  # noqa: F403
from hora.frameworks.objects import allgather_object, broadcast_object
from hora.keras import callbacks, elastic
from hora.keras.operations import (
    allgather,
    allreduce,
    barrier,
    broadcast,
    broadcast_global_variables,
    join,
    reducescatter,
)
from hora.keras.optimizer import DistributedOptimizer, PartialDistributedOptimizer, load_model

__all__ = [
    "Adasum", "Average", "Compression", "Compressor", "DistributedOptimizer", "Max", "Min",
    "PartialDistributedOptimizer", "Product", "Sum", "allgather", "allgather_object", "allreduce",
    "barrier", "broadcast", "broadcast_global_variables", "broadcast_object", "callbacks",
    "elastic", "join", "load_model", "reducescatter",
]  # fmt: skip
__all__ += basics.__all__
