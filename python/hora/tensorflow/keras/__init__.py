"""The API of ``hora.keras`` for ``tf.keras``.

It also supports Keras 2, which TensorFlow uses if ``TF_USE_LEGACY_KERAS=1`` is set.
"""

from __future__ import annotations

from hora import runtime
from hora.keras import Average, Sum, allgather, allreduce, barrier, broadcast
from hora.runtime import *  # noqa: F403
from hora.tensorflow.keras import callbacks
from hora.tensorflow.keras.optimizer import DistributedOptimizer, load_model

__all__ = [
    "Average", "DistributedOptimizer", "Sum", "allgather", "allreduce", "barrier", "broadcast",
    "callbacks", "load_model",
]  # fmt: skip
__all__ += runtime.__all__
