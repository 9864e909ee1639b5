"""The callbacks of ``hora.horovod.keras_callbacks``, for whichever version ``tf.keras`` is."""

from __future__ import annotations

from hora.horovod import keras_callbacks
from hora.tensorflow.keras.callbacks import for_tf_keras

__all__ = ["LearningRateScheduleCallback", "LearningRateWarmupCallback"]

LearningRateScheduleCallback = for_tf_keras(keras_callbacks.LearningRateScheduleCallback, __name__)
LearningRateWarmupCallback = for_tf_keras(keras_callbacks.LearningRateWarmupCallback, __name__)
