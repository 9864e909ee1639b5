"""The structure of Horovod's elastic Keras example, in which rank 1 is killed once.

Usage: keras_warm_up_program.py FOLDER
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Any

import hora.keras as hvd
import keras
import numpy

MARKER = Path(sys.argv[1], "killed")

hvd.init()
model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(0.01)), "mse")
inputs = numpy.full((2, 2), 1.0 + hvd.rank())
targets = numpy.ones((2, 1))


def warm_up() -> None:
    model.fit(inputs, targets, verbose=0)


def on_reset() -> None:
    model.optimizer.learning_rate = 0.5
    warm_up()


def kill_once(epoch: int, _: Any) -> None:
    if hvd.rank() == 1 and epoch == 1 and not MARKER.exists():
        MARKER.touch()
        os.kill(os.getpid(), signal.SIGKILL)


@hvd.elastic.run
def train(state: Any) -> None:
    callbacks = [
        keras.callbacks.LambdaCallback(on_epoch_begin=kill_once),
        hvd.elastic.UpdateEpochStateCallback(state),
        hvd.elastic.CommitStateCallback(state),
    ]
    model.fit(inputs, targets, epochs=3, initial_epoch=state.epoch, callbacks=callbacks, verbose=0)


warm_up()
state = hvd.elastic.KerasState(model, epoch=0)
state.register_reset_callbacks([on_reset])
train(state)
assert MARKER.exists()
assert (state.epoch, float(model.optimizer.learning_rate)) == (3, 0.5)
numpy.testing.assert_array_equal(*hvd.allgather(model.get_weights()[0][None]))
