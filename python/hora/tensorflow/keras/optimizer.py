"""Loading of ``tf.keras`` models with a distributed optimizer."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora.keras.optimizer import DistributedOptimizer, load_with

__all__ = ["DistributedOptimizer", "load_model"]


def load_model(filepath: Any, custom_objects: Any = None, *args: Any, **options: Any) -> Any:
    """Works like ``hora.keras.load_model``."""
    return load_with(tf.keras.models.load_model, filepath, custom_objects, *args, **options)
