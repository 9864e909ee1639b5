"""Tests of ``hora.tensorflow`` that run on each of two ranks, with Keras 3 or Keras 2."""

import os
import pickle
import random
import sys
import threading

import hora.tensorflow as hvd
import numpy
import pytest
import tensorflow as tf
from hora.errors import DivergenceWarning, ErrorReason, MismatchError, UsageError
from numpy.testing import assert_allclose, assert_array_equal

# With one thread, a collective that blocks the executor deadlocks. Keras 2 runs with several
# threads, which reorder independent operations.
tf.config.threading.set_inter_op_parallelism_threads(4 if "tf_keras" in sys.modules else 1)
hvd.init()
RANK = hvd.rank()
_SETS = [hvd.add_process_set([rank]) for rank in range(2)]
OWN_SET = _SETS[RANK]
OTHER_SET = _SETS[1 - RANK]
in_both_modes = pytest.mark.parametrize("mode", [lambda f: f, tf.function], ids=["eager", "graph"])


def delayed(value, size):
    """Returns ``value`` after an amount of work, in both passes, that depends on ``size``."""
    matrix = tf.ones((size, size))
    return value + 0 * tf.reduce_sum(matrix @ (matrix * value))


def in_rank_order(names):
    return names if RANK == 0 else names[::-1]


def test_named_collectives_match_in_any_order():
    @tf.function
    def chains():
        results = {}
        for name, value in in_rank_order([("a", 1.0), ("b", 10.0), ("c", 100.0)]):
            first = hvd.allreduce(tf.constant(value), name=name, op=hvd.Sum)
            results[name] = hvd.allgather(first, name=f"{name}.again")
        return results

    for _ in range(3):
        assert {name: value.numpy().tolist() for name, value in chains().items()} == {
            "a": [2, 2],
            "b": [20, 20],
            "c": [200, 200],
        }


@pytest.mark.parametrize("is_nested", [False, True])
def test_unnamed_collectives_and_their_gradients_keep_their_partners(is_nested):
    one = tf.Variable(1.0)
    draw = random.Random(RANK)

    def average(value):
        return hvd.allreduce(value * one)  # TensorFlow does not order calls that read a variable.

    average = tf.function(average) if is_nested else average

    @tf.function
    def towers(a, b, sizes):
        first = delayed(average(delayed(a, sizes[0])), sizes[1])
        return first, delayed(average(delayed(b, sizes[2])), sizes[3])

    inputs = [tf.constant(1.0), tf.constant(7.0)]
    for _ in range(40):
        with tf.GradientTape() as tape:
            tape.watch(inputs)
            first, second = towers(*inputs, tf.constant(draw.choices([2, 150], k=4)))
            loss = first + 100 * second
        assert_array_equal([first, second, *tape.gradient(loss, inputs)], [1, 7, 1, 100])


def test_names_survive_a_new_trace_on_one_rank():
    @tf.function
    def total(values):
        return hvd.allreduce(tf.reduce_sum(values), op=hvd.Sum)

    for length in (1, 2, 3):
        values = tf.ones(length if RANK else 1)
        with tf.GradientTape() as tape:
            tape.watch(values)
            result = total(values)
        assert result == length + 1
        assert_array_equal(tape.gradient(result, values), 2 * values)


def test_datasets_do_not_mix_with_each_other_or_with_eager_calls():
    def dataset(value):
        values = tf.data.Dataset.from_tensor_slices(tf.fill([30], value))
        return values.map(lambda each: hvd.allreduce(each)).prefetch(4)  # noqa: PLW0108

    for first, second in zip(dataset(1.0), dataset(10.0), strict=True):
        assert_array_equal([first, second, hvd.allreduce(100.0)], [1, 10, 100])


def test_collectives_work_in_loops_and_branches():
    @tf.function
    def power(value, steps):
        with tf.GradientTape() as tape:
            tape.watch(value)
            result = value
            for step in tf.range(steps):
                if step % 2 == 0:
                    result = hvd.allreduce(result, op=hvd.Sum)
        return result, tape.gradient(result, value)

    assert_array_equal(power(tf.constant(1.0), tf.constant(5)), [8, 8])


def for_loop(step, state):
    for _ in tf.range(3):
        state = step(state)
    return state


def nested_loop(step, state):
    return for_loop(step, tf.scan(lambda y, _: for_loop(step, y), tf.range(2), state)[-1])


def mapped_loop(step, state):
    return tf.reduce_sum(tf.map_fn(lambda factor: step(state * factor), tf.range(3.0)), 0)


def called_loop(step, state):
    return for_loop(tf.function(step), state)


def on_both_ranks(function):
    return lambda x: tf.stack([function(x)] * 2)


# Each collective, and its results on both ranks given the stacked inputs, in plain TensorFlow.
IN_LOOPS = {
    "allreduce": (hvd.allreduce, on_both_ranks(lambda x: tf.reduce_mean(x, 0))),
    "broadcast": (lambda x: 2 * hvd.broadcast(x, 1) - x, lambda x: 2 * x[1] - x),
    "alltoall": (lambda x: tf.reshape(hvd.alltoall(x), [2]), tf.transpose),
    "reducescatter and allgather": (
        lambda x: tf.reshape(hvd.allgather(hvd.reducescatter(x, op=hvd.Sum)), [2]),
        on_both_ranks(lambda x: tf.reduce_sum(x, 0)),
    ),
}


@pytest.mark.parametrize(
    ("loop", "kind"),
    [(for_loop, kind) for kind in IN_LOOPS]
    + [(loop, "allreduce") for loop in (nested_loop, mapped_loop, called_loop)],
)
def test_gradient_through_a_loop_matches_eager_mode(loop, kind):
    collective, reference = IN_LOOPS[kind]
    inputs = tf.constant([[0.1, 0.2], [0.3, 0.5]])
    factors = tf.constant([[1.0, 2.0], [3.0, 4.0]])

    def differentiate(function, start, factors):
        with tf.GradientTape() as tape:
            tape.watch(start)
            result = function(start)
            loss = result * factors
        return result, tape.gradient(loss, start)

    def forward(start):
        return loop(lambda state: tf.sin(collective(state)), start)

    own = inputs[RANK], factors[RANK]
    eager = differentiate(forward, *own)
    alone = differentiate(lambda x: loop(lambda y: tf.sin(reference(y)), x), inputs, factors)
    assert_allclose(eager[0], alone[0][RANK], rtol=1e-5)
    if kind in ("allreduce", "alltoall"):  # The others have Horovod's scaling of gradients.
        assert_allclose(eager[1], alone[1][RANK], rtol=1e-5)
    assert_allclose(tf.function(differentiate)(forward, *own), eager, rtol=1e-5)
    assert_allclose(differentiate(tf.function(forward), *own), eager, rtol=1e-5)


def test_thread_count_does_not_grow_with_the_collectives_of_a_graph():
    def threads_after(count):
        @tf.function
        def totals():
            names = in_rank_order(range(count))
            return {n: hvd.allreduce(float(n), name=f"many.{n}", op=hvd.Sum) for n in names}

        assert totals() == {number: 2 * number for number in range(count)}
        return len(os.listdir("/proc/self/task"))

    assert -threads_after(1) + threads_after(64) < 8


@in_both_modes
def test_gradient_that_is_none_on_one_rank_is_named(mode):
    shared = tf.Variable([1.0])
    branch = tf.Variable([1.0], name="branch")

    @mode
    def gradients(**options):
        with tf.GradientTape() as tape:
            loss = shared + branch if RANK else shared * 1
        return hvd.DistributedGradientTape(tape).gradient(loss, [shared, branch], **options)

    message = "is None.*unconnected_gradients" + ("" if RANK else ".*this rank: 'branch'")
    with pytest.raises(tf.errors.FailedPreconditionError, match=message):
        gradients()
    assert_array_equal(gradients(unconnected_gradients="zero"), [[1], [0.5]])


@pytest.mark.parametrize("wrap", [lambda f: f, tf.function], ids=["direct", "nested"])
def test_barrier_orders_side_effects_on_every_call(tmp_path, wrap):
    folder = hvd.broadcast_object(tmp_path)
    barrier = wrap(lambda: hvd.barrier())  # noqa: PLW0108

    def write(value):
        (folder / str(RANK)).write_text(str(value))

    def read():
        return numpy.float64((folder / str(1 - RANK)).read_text())

    @tf.function
    def exchange(step):
        tf.numpy_function(write, [delayed(step, 400 if RANK else 2)], [])
        barrier()
        other = tf.numpy_function(read, [], tf.float64)
        barrier()
        return other

    for step in range(5):
        assert exchange(tf.constant(float(step))) == step


@in_both_modes
def test_join_lets_ranks_take_different_numbers_of_steps(mode):
    @mode
    def step(value):
        with tf.GradientTape() as tape:
            tape.watch(value)
            total = hvd.allreduce(value, op=hvd.Sum)
        return total, tape.gradient(total, value)

    for _ in range(2):
        results = [step(tf.constant(1.0)) for _ in range(1 + 2 * RANK)]
        assert mode(hvd.join)() == 1
        assert_array_equal(results, [[2, 2], [1, 1], [1, 1]][: len(results)])


def test_max_needs_a_gradient_only_if_the_loss_uses_it():
    weight = tf.Variable([1.0, 2.0])

    def forward(x):
        return tf.reduce_sum(x * x), hvd.allreduce(tf.reduce_max(x), op=hvd.Max)

    for function in (forward, tf.function(forward)):
        with tf.GradientTape(persistent=True) as tape:
            loss, largest = function(weight * 1)
        assert_array_equal(tape.gradient(loss, weight), [2, 4])
        with pytest.raises(tf.errors.InvalidArgumentError, match="op=Max has no gradient"):
            tape.gradient(largest, weight)


@in_both_modes
def test_indexed_slices_stay_sparse(mode):
    table = tf.Variable(tf.zeros((1000, 2)))
    bias = tf.Variable(0.0)

    @mode
    def gradients(**options):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.gather(table, tf.range(1 + RANK))) + bias * RANK
        return hvd.DistributedGradientTape(tape, **options).gradient(loss, [table, bias])

    sparse, dense = gradients(gradient_predivide_factor=4.0)
    assert_array_equal(sparse.indices, [0, 0, 1])
    assert_array_equal(sparse.values, numpy.full((3, 2), 0.5))
    assert dense == 0.5
    assert_array_equal(gradients(sparse_as_dense=True)[0][:3], [[1, 1], [0.5, 0.5], [0, 0]])
    without_shape = tf.IndexedSlices(tf.ones((1, 2)), tf.constant([RANK]))
    assert_array_equal(mode(hvd.allreduce)(without_shape, op=hvd.Sum).indices, [0, 1])


@in_both_modes
def test_sparse_and_dense_tensors_are_a_mismatch(mode):
    slices = tf.IndexedSlices(tf.ones((1, 2)), tf.constant([0]), tf.constant([1, 2]))
    with pytest.raises(tf.errors.FailedPreconditionError, match="disagree"):
        mode(lambda: hvd.allreduce(slices if RANK else tf.ones((1, 2))))()


@in_both_modes
def test_grouped_collectives_and_their_gradients(mode):
    inputs = [tf.fill([2, 1], 1.0 + RANK), tf.fill([4], tf.constant(3.0, tf.float64))]

    @mode
    def run():
        with tf.GradientTape(persistent=True) as tape:
            tape.watch(inputs)
            gathered = hvd.grouped_allgather(inputs)
            scattered = hvd.grouped_reducescatter(inputs, op=hvd.Sum, postscale_factor=0.5)
        return gathered, scattered, *(tape.gradient(r[0], inputs[0]) for r in (gathered, scattered))

    gathered, scattered, *gradients = run()
    assert_array_equal(gathered[0], [[1], [1], [2], [2]])
    assert_array_equal(gathered[1], [3] * 8)
    assert_array_equal(scattered[0], [[1.5]])
    assert_array_equal(scattered[1], [3, 3])
    assert_array_equal(gradients, numpy.ones((2, 2, 1)))


@in_both_modes
def test_options_of_allreduce(mode):
    @mode
    def run():
        value = tf.constant(1.0001 + RANK)
        return [
            hvd.allreduce(value, average=False, compression=hvd.Compression.fp16),
            hvd.allreduce(value, compression=hvd.Compression.bf16, prescale_factor=4.0),
            hvd.allreduce(value, op=hvd.Sum, process_set=OWN_SET),
        ]

    assert_array_equal(run(), numpy.float32([3, 6, 1.0001 + RANK]))


def test_topology_operations_are_evaluated_in_the_graph():
    @tf.function
    def topology():
        own = OWN_SET.process_set_id
        other = OTHER_SET.process_set_id
        sets = [hvd.size_op(own), *map(hvd.process_set_included_op, [own, other, 99])]
        return [hvd.rank_op(), hvd.size_op(), hvd.local_rank_op(), hvd.local_size_op(), *sets]

    assert_array_equal(topology(), [RANK, 2, RANK, 2, 1, 1, 0, -2])


def test_object_collectives():
    assert hvd.allgather_object({RANK}) == [{0}, {1}]
    assert hvd.broadcast_object_fn(root_rank=1)(range(RANK)) == range(1)
    assert hvd.allgather_object(RANK, process_set=OWN_SET) == [RANK]
    with pytest.raises(UsageError, match=r"outside of tf\.function"):
        tf.function(lambda: hvd.broadcast_object(1))()


def test_errors_have_the_classes_of_tensorflow_and_hora():
    with pytest.raises(tf.errors.FailedPreconditionError) as caught:
        hvd.allreduce(tf.ones(1 + RANK))
    for error in (caught.value, pickle.loads(pickle.dumps(caught.value))):
        assert isinstance(error, MismatchError)
        assert error.reason is ErrorReason.SHAPE_MISMATCH
    uneven = tf.function(lambda: hvd.alltoall(tf.ones(3)))
    for function in (uneven, uneven.python_function):
        with pytest.raises(tf.errors.InvalidArgumentError, match="evenly"):
            function()
    assert hvd.allreduce(2.0) == 2


def test_unsupported_features_say_so():
    with pytest.raises(UsageError, match=r"XLA cannot compile.*jit_compile=False"):
        tf.function(lambda x: hvd.allreduce(x) + 1, jit_compile=True)(tf.ones(1))
    for call in (
        lambda: hvd.broadcast_global_variables(0),
        lambda: hvd.BroadcastGlobalVariablesHook(0),
        lambda: hvd.DistributedOptimizer(tf.compat.v1.train.GradientDescentOptimizer(0.1)),
        lambda: hvd.broadcast_object(1, session=object()),
        hvd.elastic.TensorFlowState,
    ):
        with pytest.raises(UsageError, match="TensorFlow 1 sessions are not supported"):
            call()


def test_functions_on_two_threads_keep_their_partners():
    @tf.function
    def small():
        return hvd.allreduce(1.0)

    @tf.function
    def large():
        return hvd.allreduce(100.0)

    results = {}
    threads = [
        threading.Thread(target=lambda f=f: results.update({f: {float(f()) for _ in range(20)}}))
        for f in in_rank_order([small, large])
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert results == {small: {1}, large: {100}}


def test_module_with_a_traced_collective_can_be_saved(tmp_path):
    module = tf.Module()
    module.weight = tf.Variable(3.0)
    module.train = tf.function(lambda: hvd.allreduce(module.weight))
    module.serve = tf.function(lambda: module.weight * 2, input_signature=[])
    assert module.train() == 3
    tf.saved_model.save(module, str(tmp_path))
    assert tf.saved_model.load(str(tmp_path)).serve() == 6


@in_both_modes
def test_partial_tape_scales_local_gradients(mode):
    local, shared = (tf.keras.layers.Dense(1, use_bias=False) for _ in range(2))
    inputs = tf.fill((1, 1), 2.0 + 4 * RANK)
    weights = [layer.weights[0] for layer in (local, shared) if layer(inputs) is not None]

    @mode
    def gradients():
        with tf.GradientTape() as tape:
            loss = local(inputs) + shared(inputs)
        tape = hvd.PartialDistributedGradientTape(tape, local_layers=local)
        return [pairs[0][1] for pairs in tape.get_local_and_global_gradients(loss, weights)]

    assert_array_equal(numpy.ravel(gradients()), [1 + 2 * RANK, 4])


def apply_distributed_twice(mode, op, is_local):
    """Applies the gradient of a distributed tape with a distributed optimizer."""
    layer = tf.keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    layer.build((1, 1))
    optimizer = hvd.DistributedOptimizer(tf.keras.optimizers.SGD(1.0), op=op)

    @mode
    def step():
        with tf.GradientTape() as tape:
            loss = layer(tf.fill((1, 1), 2.0 + 4 * RANK))
        tape = hvd.PartialDistributedGradientTape(tape, op=op, local_layers=[layer] * is_local)
        gradients = tape.gradient(loss, layer.weights)
        optimizer.apply_gradients(zip(gradients, layer.weights, strict=True))

    step()
    return layer.weights[0].numpy().item()


@in_both_modes
@pytest.mark.parametrize(("op", "is_local"), [(hvd.Sum, False), (hvd.Average, True)])
def test_second_reduction_that_changes_a_gradient_causes_a_warning(mode, op, is_local):
    with pytest.warns(UserWarning, match="DistributedGradientTape has already reduced .*kernel"):
        apply_distributed_twice(mode, op, is_local)


def test_second_average_changes_nothing_and_causes_no_warning(recwarn):
    assert apply_distributed_twice(lambda f: f, hvd.Average, is_local=False) == -4
    assert not [each for each in recwarn if "already reduced" in str(each.message)]


@in_both_modes
def test_sync_batch_normalization_matches_the_global_batch(mode):
    draw = numpy.random.default_rng(0)
    batch, factors = (tf.constant(draw.normal(3, size=(5, 2, 3)), tf.float32) for _ in range(2))
    rows = slice(2, None) if RANK else slice(2)

    def run(layer, inputs, factors):
        with tf.GradientTape() as tape:
            tape.watch(inputs)
            outputs = layer(inputs, training=True)
            loss = tf.reduce_sum(outputs * factors)
        return outputs, tape.gradient(loss, inputs)

    plain = tf.keras.layers.BatchNormalization()
    synced = hvd.SyncBatchNormalization()
    actual = mode(run)(synced, batch[rows], factors[rows])
    for result, expected in zip(actual, run(plain, batch, factors), strict=True):
        assert_allclose(result, expected[rows], atol=1e-5)
    assert_allclose(synced.get_weights(), plain.get_weights(), atol=1e-6)
    restored = tf.keras.layers.deserialize(tf.keras.layers.serialize(synced))
    assert isinstance(restored, hvd.SyncBatchNormalization)


def test_tensorflow_state_syncs_commits_and_restores():
    variable = tf.Variable(1.0 + RANK)
    state = hvd.elastic.TensorFlowState([variable], step=RANK)
    state.sync()
    assert (variable, state.step) == (1, 0)
    for value, finish in ((5, state.commit), (9, state.restore)):
        variable.assign(value)
        state.step = value
        finish()
        assert (variable, state.step) == (5, 5)


@pytest.mark.parametrize("way", ["eager", "graph", "state"])
def test_broadcast_of_variables_warns_of_stale_normalization(recwarn, way):
    layer = tf.keras.layers.Normalization()
    layer.adapt(numpy.float32([[0], [1 + RANK]]))
    broadcast = {
        "eager": lambda: hvd.broadcast_variables(layer.weights),
        "graph": tf.function(lambda: hvd.broadcast_variables(layer.weights)),
        "state": hvd.elastic.TensorFlowState(layer.weights).sync,
    }[way]
    for _ in range(2):
        broadcast()
    messages = [str(each.message) for each in recwarn if each.category is DivergenceWarning]
    assert ["finalize_state()" in message for message in messages] == [True] * RANK


def test_pytorch_is_not_imported():
    assert "torch" not in sys.modules
