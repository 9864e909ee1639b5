"""Five elastic stages on Keras and TensorFlow states.

Each step adds 2 to the weight. Rank 1 dies once in each of the stages 2, 3 and 5.
"""

import os
import signal
import sys

import hora.keras as hvd
import hora.tensorflow
import keras
import numpy
import tensorflow as tf

hvd.init()


def reach(stage, epoch):
    marker = f"{sys.argv[1]}/killed{stage}"
    if (hvd.rank(), epoch) == (1, 1) and stage in (2, 3, 5) and not os.path.exists(marker):
        open(marker, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)


def make_state():
    layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((1,)), layer])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(1.0)), "mae")
    return hvd.elastic.KerasState(model, epoch=0)


@hvd.elastic.run
def fit(state, stage):
    callbacks = [
        keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, _: reach(stage, epoch)),
        hvd.elastic.UpdateEpochStateCallback(state),
        hvd.elastic.CommitStateCallback(state, batches_per_commit=100),
    ]
    inputs, targets = numpy.full((1, 1), 1 + 2 * hvd.rank()), numpy.full((1, 1), 1000)
    return state.model.fit(inputs, targets, 1, 2, 0, callbacks, initial_epoch=state.epoch)


@tf.function
def add(variable):
    variable.assign_add(hora.tensorflow.allreduce(tf.ones(()), op=hvd.Sum))


@hvd.elastic.run
def count(state, stage):
    while state.epoch < 2:
        reach(stage, state.epoch)
        add(state.variables[0])
        state.epoch += 1
        state.commit()


found = []
first = make_state()
for stage in (1, 2, 3):
    state = first if stage < 3 else make_state()
    state.epoch = 0
    assert fit(state, stage).model is state.model
    found += [state.model.get_weights()[0].item(), int(state.optimizer.iterations)]
state = hora.tensorflow.elastic.TensorFlowState([tf.Variable(0.0)], epoch=0)
for stage in (4, 5):
    state.epoch = 0
    count(state, stage)
    found.append(float(state.variables[0]))
assert found == [4, 2, 8, 4, 4, 2, 4, 8], found
