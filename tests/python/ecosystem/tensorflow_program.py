"""Worker that runs every collective on TensorFlow tensors and trains with a gradient tape."""

import hora.tensorflow as hvd
import numpy
import tensorflow as tf

hvd.init()
n = hvd.size()
own_rank = hvd.rank()
tensor = tf.range(2 * n, dtype=tf.float32) + 10.0 * own_rank
inputs = [numpy.arange(2 * n) + 10.0 * rank for rank in range(n)]


def run_collectives():
    return (
        hvd.allreduce(tensor, op=hvd.Sum),
        hvd.allgather(tensor[: own_rank + 1]),
        hvd.broadcast(tensor, n - 1),
        hvd.alltoall(tensor),
        hvd.reducescatter(tensor, op=hvd.Sum),
        *hvd.alltoall(tensor, splits=[1] * n),
    )


references = (
    sum(inputs),
    numpy.concatenate([inputs[rank][: rank + 1] for rank in range(n)]),
    inputs[-1],
    numpy.concatenate([values[2 * own_rank :][:2] for values in inputs]),
    sum(inputs)[2 * own_rank :][:2],
    numpy.array([values[own_rank] for values in inputs]),
    numpy.ones(n),
)
for results in (run_collectives(), tf.function(run_collectives)()):
    for actual, reference in zip(results, references, strict=True):
        numpy.testing.assert_array_equal(actual, reference)

table = tf.Variable(numpy.full((4, 2), 1.0 + own_rank, "float32"))
unused = tf.Variable(1.0)
hvd.broadcast_variables([table], root_rank=0)
optimizer = tf.optimizers.SGD(1.0)


@tf.function
def step(rows):
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(tf.gather(table, rows))  # has a sparse gradient
    tape = hvd.DistributedGradientTape(tape)
    gradients = tape.gradient(loss, [table, unused])
    assert gradients[1] is None
    optimizer.apply_gradients([(gradients[0], table)])


step(tf.constant([own_rank, 3]))
expected = numpy.ones((4, 2))
expected[:n] -= 1 / n
expected[3] -= 1
numpy.testing.assert_allclose(table, expected)

with tf.GradientTape() as tape:
    total = tf.reduce_sum(hvd.allreduce(table, op=hvd.Sum))
numpy.testing.assert_array_equal(tape.gradient(total, table), numpy.full((4, 2), n))


def gradients():
    with tf.GradientTape(persistent=True) as tape:
        tape.watch(tensor)
        losses = [tf.reduce_sum(result) * (1 + own_rank) for result in run_collectives()[:-1]]
    return [tape.gradient(loss, tensor) for loss in losses]


mean = (n + 1) / 2
indices = numpy.arange(2 * n)
references = (
    n * mean,
    mean * (indices <= own_rank),
    mean * (own_rank == n - 1),
    1 + indices // 2,
    n * (1 + indices // 2),
    (1 + indices) * (indices < n),
)
for results in (gradients(), tf.function(gradients)()):
    for actual, reference in zip(results, references, strict=True):
        numpy.testing.assert_array_equal(actual, reference)

pair = [tf.Variable([1.0]) for _ in range(2)]
with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
    loss = 2 * pair[own_rank % 2]
with numpy.testing.assert_raises_regex(Exception, "disagree"):
    tape.gradient(loss, pair)
hvd.shutdown()
