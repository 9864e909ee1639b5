"""An elastic ``fit`` in which rank 1 dies once, in the middle of the second epoch.

The gradient of rank 1 is 3, and that of rank 0 is 1.
"""

import os
import signal
import sys

import hora.keras as hvd
import keras
import numpy

hvd.init()
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(1.0, momentum=0.5)), "mae")
marker = sys.argv[1] + "/killed"
model.set_weights([numpy.full((1, 1), 100 * os.path.exists(marker))])
state = hvd.elastic.KerasState(model, epoch=0, held=[model.weights[0]])
assert hvd.elastic.run(lambda state: state.model)(state) is model  # the replacement skips this
assert model.get_weights()[0].item() == 0


def die(batch, logs):
    if (hvd.rank(), state.epoch, batch) == (1, 1, 1) and not os.path.exists(marker):
        open(marker, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)


@hvd.elastic.run
def train(state):
    callbacks = [
        keras.callbacks.LambdaCallback(on_train_batch_begin=die),
        hvd.elastic.UpdateEpochStateCallback(state),
        hvd.elastic.CommitStateCallback(state, batches_per_commit=100),
    ]
    inputs, targets = numpy.full((2, 1), 1 + 2 * hvd.rank()), numpy.full((2, 1), -1000)
    model.fit(inputs, targets, 1, 3, 0, callbacks, initial_epoch=state.epoch)


train(state)
assert state.held[0] is model.weights[0]
expected = -sum(4 * (1 - 0.5**step) for step in range(1, 7))
assert os.path.exists(marker)
assert hvd.allgather(model.get_weights()[0][0]).tolist() == [expected] * 2
