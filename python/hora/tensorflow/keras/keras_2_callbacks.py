"""The callbacks of ``hora.keras`` as subclasses of Keras 2's ``Callback``."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from hora.keras import callbacks as keras_3
from hora.tensorflow.operations import broadcast_variables


class BroadcastGlobalVariablesCallback(tf.keras.callbacks.Callback):
    """Broadcasts the weights and the optimizer state from ``root_rank`` after the first step.

    Keras 2 may not have created the variables before that.
    """

    def __init__(self, root_rank: int = 0) -> None:
        super().__init__()
        self._root_rank = root_rank
        self._needs_broadcast = False

    def on_train_begin(self, logs: Any = None) -> None:
        """Schedules a broadcast for each ``fit``."""
        self._needs_broadcast = True

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """Broadcasts all variables after the first batch."""
        if self._needs_broadcast:
            variables = [*self.model.variables, *self.model.optimizer.variables()]
            broadcast_variables(variables, self._root_rank)
            self._needs_broadcast = False


class MetricAverageCallback(keras_3.MetricAverageCallback, tf.keras.callbacks.Callback):
    """Averages an epoch's metrics over the ranks."""


class LearningRateScheduleCallback(
    keras_3.LearningRateScheduleCallback, tf.keras.callbacks.Callback
):
    """Multiplies the learning rate by a number, or by a function of the epoch."""


class LearningRateWarmupCallback(keras_3.LearningRateWarmupCallback, tf.keras.callbacks.Callback):
    """Increases the learning rate linearly from ``initial_lr / size()`` to ``initial_lr``."""
