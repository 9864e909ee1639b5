"""One rank that uses each operation on TensorFlow's tensors, and learns with a tape."""

import hora.tensorflow as hvd
import numpy
import tensorflow as tf

hvd.init()
n, me = hvd.size(), hvd.rank()
mine = tf.range(2 * n, dtype=tf.float32) + 10.0 * me
brought = [numpy.arange(2 * n) + 10.0 * rank for rank in range(n)]


def everything():
    return (
        hvd.allreduce(mine, op=hvd.Sum),
        hvd.allgather(mine[: me + 1]),
        hvd.broadcast(mine, n - 1),
        hvd.alltoall(mine),
        hvd.reducescatter(mine, op=hvd.Sum),
        *hvd.alltoall(mine, splits=[1] * n),
    )


wanted = (
    sum(brought),
    numpy.concatenate([brought[rank][: rank + 1] for rank in range(n)]),
    brought[-1],
    numpy.concatenate([one[2 * me :][:2] for one in brought]),
    sum(brought)[2 * me :][:2],
    numpy.array([one[me] for one in brought]),
    numpy.ones(n),
)
for results in (everything(), tf.function(everything)()):
    for found, right in zip(results, wanted, strict=True):
        numpy.testing.assert_array_equal(found, right)

table = tf.Variable(numpy.full((4, 2), 1.0 + me, "float32"))
unused = tf.Variable(1.0)
hvd.broadcast_variables([table], root_rank=0)
optimizer = tf.optimizers.SGD(1.0)


@tf.function
def step(rows):
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(tf.gather(table, rows))  # its gradient has few rows
    tape = hvd.DistributedGradientTape(tape)
    gradients = tape.gradient(loss, [table, unused])
    assert gradients[1] is None
    optimizer.apply_gradients([(gradients[0], table)])


step(tf.constant([me, 3]))
expected = numpy.ones((4, 2))
expected[:n] -= 1 / n
expected[3] -= 1
numpy.testing.assert_allclose(table, expected)

with tf.GradientTape() as tape:
    total = tf.reduce_sum(hvd.allreduce(table, op=hvd.Sum))
numpy.testing.assert_array_equal(tape.gradient(total, table), numpy.full((4, 2), n))


def gradients():
    with tf.GradientTape(persistent=True) as tape:
        tape.watch(mine)
        losses = [tf.reduce_sum(result) * (1 + me) for result in everything()[:-1]]
    return [tape.gradient(loss, mine) for loss in losses]


mean, places = (n + 1) / 2, numpy.arange(2 * n)
wanted = (
    n * mean, mean * (places <= me), mean * (me == n - 1), 1 + places // 2, n * (1 + places // 2),
    (1 + places) * (places < n),
)  # fmt: skip
for results in (gradients(), tf.function(gradients)()):
    for found, right in zip(results, wanted, strict=True):
        numpy.testing.assert_array_equal(found, right)

pair = [tf.Variable([1.0]) for _ in range(2)]
with hvd.DistributedGradientTape(tf.GradientTape()) as tape:
    loss = 2 * pair[me % 2]
with numpy.testing.assert_raises_regex(Exception, "disagree"):
    tape.gradient(loss, pair)
hvd.shutdown()
