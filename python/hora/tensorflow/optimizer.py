"""``DistributedOptimizer`` with the signature of ``horovod.tensorflow``."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora.frameworks.tensorflow.errors import session_error
from hora.keras import optimizer as keras_optimizer

__all__ = ["DistributedOptimizer"]


def DistributedOptimizer(
    optimizer: Any, name: str | None = None, use_locking: bool = False, **options: Any
) -> Any:
    """Calls ``hora.keras.DistributedOptimizer``. TensorFlow 1 optimizers are not supported."""
    del use_locking
    if isinstance(optimizer, tf.compat.v1.train.Optimizer):
        raise session_error(f"DistributedOptimizer(tf.compat.v1.train.{type(optimizer).__name__})")
    return keras_optimizer.DistributedOptimizer(optimizer, name, **options)
