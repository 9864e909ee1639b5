"""The callbacks of ``hora.keras``, for whichever Keras version ``tf.keras`` is."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora.keras import callbacks

__all__ = [
    "BestModelCheckpoint",
    "BroadcastGlobalVariablesCallback",
    "LearningRateScheduleCallback",
    "LearningRateWarmupCallback",
    "MetricAverageCallback",
]


def for_tf_keras(callback: type, module: str) -> Any:
    """Returns a Keras 3 callback class, or a subclass for Keras 2 that belongs to ``module``."""
    base = tf.keras.callbacks.Callback
    if issubclass(callback, base):
        return callback
    members = {"__doc__": callback.__doc__, "__module__": module}
    return type(callback.__name__, (callback, base), members)


BroadcastGlobalVariablesCallback = for_tf_keras(
    callbacks.BroadcastGlobalVariablesCallback, __name__
)
LearningRateScheduleCallback = for_tf_keras(callbacks.LearningRateScheduleCallback, __name__)
LearningRateWarmupCallback = for_tf_keras(callbacks.LearningRateWarmupCallback, __name__)
MetricAverageCallback = for_tf_keras(callbacks.MetricAverageCallback, __name__)


class BestModelCheckpoint(callbacks.SavesBestModel, tf.keras.callbacks.ModelCheckpoint):
    """A ``ModelCheckpoint`` that keeps only the best model."""
