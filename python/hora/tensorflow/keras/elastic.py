"""The API of ``hora.keras.elastic``, for whichever Keras version ``tf.keras`` is."""

from __future__ import annotations

from hora.keras import elastic
from hora.keras.elastic import KerasState, ObjectState, State, run
from hora.tensorflow.keras.callbacks import for_tf_keras

__all__ = [
    "CommitStateCallback", "KerasState", "ObjectState", "State", "UpdateBatchStateCallback",
    "UpdateEpochStateCallback", "run",
]  # fmt: skip

CommitStateCallback = for_tf_keras(elastic.CommitStateCallback, __name__)
UpdateBatchStateCallback = for_tf_keras(elastic.UpdateBatchStateCallback, __name__)
UpdateEpochStateCallback = for_tf_keras(elastic.UpdateEpochStateCallback, __name__)
