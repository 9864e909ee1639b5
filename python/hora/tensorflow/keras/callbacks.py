"""The callbacks of ``hora.keras``, for whichever Keras version ``tf.keras`` is."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora.keras import callbacks as keras_3
from hora.keras.callbacks import __all__  # noqa: F401

_callbacks: Any = keras_3
if not issubclass(keras_3.MetricAverageCallback, tf.keras.callbacks.Callback):
    from hora.tensorflow.keras import keras_2_callbacks as _callbacks

BroadcastGlobalVariablesCallback = _callbacks.BroadcastGlobalVariablesCallback
LearningRateScheduleCallback = _callbacks.LearningRateScheduleCallback
LearningRateWarmupCallback = _callbacks.LearningRateWarmupCallback
MetricAverageCallback = _callbacks.MetricAverageCallback
