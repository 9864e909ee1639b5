"""A program written for Horovod, which trains with a gradient tape.

Ranks have different data and initial weights, so their final weights match only through hora.
"""

# isort: skip_file

import numpy
import tensorflow as tf
import horovod.tensorflow as hvd

hvd.init()
draw = numpy.random.default_rng(hvd.rank())
images = draw.random((32, 8, 8, 1), "float32")
digits = (images.mean((1, 2, 3)) > 0.5).astype("int64")
data = tf.data.Dataset.from_tensor_slices((images, digits)).repeat().shuffle(32).batch(8)

model = tf.keras.Sequential(
    [
        tf.keras.layers.Conv2D(2, 3, activation="relu"),
        tf.keras.layers.Flatten(),
        tf.keras.layers.Dropout(0.25),
        tf.keras.layers.Dense(10, activation="softmax"),
    ]
)
loss_of = tf.losses.SparseCategoricalCrossentropy()
optimizer = tf.optimizers.Adam(0.01 * hvd.size())


@tf.function
def step(images, digits, is_first):
    with tf.GradientTape() as tape:
        loss = loss_of(digits, model(images, training=True))
    tape = hvd.DistributedGradientTape(tape)
    gradients = tape.gradient(loss, model.trainable_variables)
    optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
    if is_first:
        hvd.broadcast_variables(model.variables, root_rank=0)
        hvd.broadcast_variables(optimizer.variables(), root_rank=0)
    return loss


for number, batch in enumerate(data.take(4)):
    assert numpy.isfinite(step(*batch, number == 0))
