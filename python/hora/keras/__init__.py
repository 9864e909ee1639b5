"""Data-parallel ``model.fit`` for Keras 3 on TensorFlow, JAX or PyTorch.

import hora.keras as hvd

hvd.init()
model.compile(optimizer=hvd.DistributedOptimizer(keras.optimizers.Adam()), loss=…)
model.fit(…, callbacks=[hvd.callbacks.BroadcastGlobalVariablesCallback(0)])
"""

from __future__ import annotations

from hora import runtime
from hora.arrays import allgather, allreduce, barrier, broadcast
from hora.keras import callbacks
from hora.keras.optimizer import DistributedOptimizer, load_model
from hora.ops import Average, Sum
from hora.runtime import *  # noqa: F403

__all__ = [
    "Average", "DistributedOptimizer", "Sum", "allgather", "allreduce", "barrier", "broadcast",
    "callbacks", "load_model",
]  # fmt: skip
__all__ += runtime.__all__
