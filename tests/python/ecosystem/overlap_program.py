"""Checks on two hosts that gradients are reduced during the backward pass, with any Keras backend.

The backward pass stops between the last and the first layer until a reduction has completed.
"""

import hora.keras as hvd
import keras
import numpy
from hora.errors import MismatchError
from hora.frameworks import buckets
from numpy.testing import assert_allclose
from support.jobs.waiting import wait_until

BACKEND = keras.backend.backend()
WIDTH = 512
hvd.init()
RANK = hvd.rank()
overlapped = []
is_gated = False


def wait_for_reduction(*_):
    def has_completed():
        started = [each.started.get(0) for each in buckets._progress.values()]
        return any(each and each.handle.done() for each in started)

    if is_gated:
        overlapped.append(wait_until(has_completed, "the reduction of the last layer", 30))
    return numpy.float32(1)


def gated(gradient):
    if BACKEND == "tensorflow":
        import tensorflow as tf

        one = tf.numpy_function(wait_for_reduction, [gradient], tf.float32, stateful=False)
        return gradient * tf.reshape(one, [])
    if BACKEND == "jax":
        import jax

        return gradient * jax.pure_callback(wait_for_reduction, numpy.float32(1), gradient)
    return gradient * float(wait_for_reduction())


@keras.ops.custom_gradient
def gate(values):
    return values * 1, lambda *args, upstream=None: gated(args[0] if upstream is None else upstream)


class Gate(keras.layers.Layer):
    def call(self, values):
        return gate(values)

    def compute_output_shape(self, shape):
        return shape


def make_model(optimizer):
    keras.utils.set_random_seed(0)
    dense = [keras.layers.Dense(WIDTH, "tanh") for _ in range(3)]
    model = keras.Sequential([keras.Input((4,)), dense[0], Gate(), *dense[1:]])
    model.compile(optimizer, "mse", jit_compile=BACKEND == "jax")
    return model


def batch(step, rows=slice(RANK, None, 2)):
    generator = numpy.random.default_rng(step)
    return [generator.normal(size=(8, width)).astype("float32")[rows] for width in (4, WIDTH)]


def check_same_weights(model, reference):
    for found, expected in zip(model.get_weights(), reference.get_weights(), strict=True):
        assert_allclose(found, expected, atol=1e-6)


def check_fit():
    global is_gated
    model = make_model(hvd.DistributedOptimizer(keras.optimizers.SGD(1.0)))
    reference = make_model(keras.optimizers.SGD(1.0))
    for step in range(3):
        reference.train_on_batch(*batch(step, slice(None)))
        is_gated = step > 0
        model.train_on_batch(*batch(step))
        check_same_weights(model, reference)
        is_gated = False
    assert len(overlapped) == 2
    return model, reference


def check_tape(model, reference):
    global is_gated
    import hora.tensorflow
    import tensorflow as tf

    def gradients(model, wrap, inputs, targets):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((model(inputs) - targets) ** 2)
        return wrap(tape).gradient(loss, model.trainable_variables)

    expected = gradients(reference, lambda tape: tape, *batch(9, slice(None)))
    for is_eager in (False, RANK == 0):  # An eager rank matches a rank that runs a graph.
        is_gated = len(overlapped) == 2
        function = gradients if is_eager else tf.function(gradients)
        found = function(model, hora.tensorflow.DistributedGradientTape, *batch(9))
        for pair in zip(found, expected, strict=True):
            assert_allclose(*pair, atol=1e-6)
    assert len(overlapped) == 3


def check_unusual_loops(model, reference):
    """The early start must not matter if its gradients are not those of the step."""

    def backward(model, data):
        model.zero_grad()
        model.compute_loss(y=data[1], y_pred=model(data[0])).backward()
        return [weight.value.grad for weight in model.trainable_weights]

    def step(model, data, factor=1):
        gradients = backward(model, data)
        for gradient in gradients:
            gradient.data.mul_(factor)
        model.optimizer.apply(gradients, model.trainable_weights)

    for factor, has_extra_pass in ((0.5, False), (1, RANK == 0)):
        if has_extra_pass:
            backward(model, batch(20))
        step(model, batch(10), factor)
        step(reference, batch(10, slice(None)), factor)
        check_same_weights(model, reference)
        hvd.join()  # ends the pause that follows a repeated bucket

    if RANK == 0:
        step(model, batch(11, slice(None)))
        step(reference, batch(11, slice(None)))  # The rank that has joined contributes nothing.
    else:
        backward(model, batch(20))
    hvd.join()
    check_same_weights(model, reference)
    model.set_weights([hvd.broadcast(each, 0) for each in model.get_weights()])

    gradients = backward(model, batch(12))
    gradients[-2] = None if RANK == 0 else gradients[-2]
    try:
        model.optimizer.apply(gradients, model.trainable_weights)
    except MismatchError as error:
        print(f"reported {'the gradient is None' in str(error)}")
    hvd.join()
    if RANK == 0:
        backward(model, batch(20))  # A bucket that no other rank starts does not prevent the exit.


models = check_fit()
if BACKEND == "tensorflow":
    check_tape(*models)
elif BACKEND == "torch":
    check_unusual_loops(*models)
hvd.shutdown()
print("finished")
