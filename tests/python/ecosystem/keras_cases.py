"""Tests of the Keras API that run on each of two ranks, with any backend or with Keras 2.

The models have one weight that starts at 0, and its gradient on rank r is ``1 + 2 * r``. With SGD
and a rate of 1, a step with the average gradient therefore subtracts 2.
"""

import copy
import os
import pickle

import numpy
import pytest
from hora.errors import DivergenceWarning, MismatchError, UsageError
from hora.introspection import metrics
from numpy.testing import assert_allclose, assert_array_equal

IS_KERAS_2 = os.environ.get("TF_USE_LEGACY_KERAS") == "1"
if IS_KERAS_2:
    import hora.tensorflow.keras as hvd
    import horovod.tensorflow.keras as horovod
    import tf_keras as keras
else:
    import hora.keras as hvd
    import horovod.keras as horovod
    import keras

hvd.init()
RANK = hvd.rank()
FIRST_RANK = hvd.add_process_set([0])
SGDS = [keras.optimizers.SGD, *([keras.optimizers.legacy.SGD] if IS_KERAS_2 else [])]
LossScale = keras.mixed_precision.LossScaleOptimizer
for_each_sgd = pytest.mark.parametrize("sgd", SGDS, ids=["sgd", "legacy"][: len(SGDS)])
needs_keras_3 = pytest.mark.skipif(IS_KERAS_2, reason="the feature belongs to Keras 3")
Broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback
pytestmark = pytest.mark.filterwarnings("error::hora.errors.DivergenceWarning")


def dense(name):
    return keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros", name=name)


def make_model(optimizer):
    model = keras.Sequential([keras.Input((1,)), dense("only")])
    model.compile(optimizer, "mae")
    return model


def make_pair():
    """Returns a model that adds the outputs of two layers, so both have the usual gradient."""
    inputs = keras.Input((1,))
    return keras.Model(inputs, keras.layers.Add()([dense("own")(inputs), dense("all")(inputs)]))


def fit(model, steps, inputs=None, **options):
    inputs = numpy.full((steps, 1), 1 + 2 * RANK, "float32") if inputs is None else inputs
    targets = numpy.full((steps, 1), -1000, "float32")
    return model.fit(inputs, targets, batch_size=1, shuffle=False, verbose=0, **options).history


def weights_of(model):
    return [weight.item() for weight in model.get_weights()]


def saved(name, load):
    def reload(model, folder):
        model.save(path := str(folder / name))
        return load(path)

    return reload


def recompiled(change):
    return lambda model, _: make_model(change(model.optimizer))


COPIES = {
    "hvd.load_model": saved("model.keras", hvd.load_model),
    "keras.load_model": saved("model.keras", keras.models.load_model),
    "h5": saved(
        "model.h5", lambda path: hvd.load_model(path, None, {"mae": keras.losses.get("mae")})
    ),
    "pickle": lambda model, _: pickle.loads(pickle.dumps(model)),
    "deepcopy": recompiled(copy.deepcopy),
    "from_config": recompiled(lambda each: type(each).from_config(each.get_config())),
    "serialize": recompiled(lambda each: keras.optimizers.get(keras.optimizers.serialize(each))),
    "wrapped again": recompiled(hvd.DistributedOptimizer),
    "loss scale": recompiled(LossScale),
    "loss scale config": recompiled(
        lambda each: (type(scaled := LossScale(each))).from_config(scaled.get_config())
    ),
}


@for_each_sgd
@pytest.mark.parametrize("way", COPIES)
def test_optimizer_keeps_its_options(tmp_path, sgd, way):
    if IS_KERAS_2 and (way, sgd) == ("deepcopy", SGDS[0]):
        pytest.skip("Keras 2 can deep-copy only its legacy optimizers")
    optimizer = hvd.DistributedOptimizer(
        sgd(1.0), op=hvd.Sum, backward_passes_per_step=2, compression=hvd.Compression.bf16
    )
    model = COPIES[way](make_model(optimizer), tmp_path)
    inputs = numpy.full((3, 1), 1.001 + 2 * RANK, "float32")  # bfloat16 drops the fraction
    fit(model, 3, inputs)
    assert weights_of(model) == [-8]


@for_each_sgd
def test_accumulated_gradients_can_be_averaged(sgd):
    options = {"average_aggregated_gradients": True, "gradient_predivide_factor": 2.0}
    model = make_model(hvd.DistributedOptimizer(sgd(1.0), backward_passes_per_step=2, **options))
    fit(model, 4)
    assert weights_of(model) == [-4]


def test_ranks_outside_of_the_process_set_train_alone():
    model = make_model(hvd.DistributedOptimizer(SGDS[0](1.0), process_set=FIRST_RANK))
    model = pickle.loads(pickle.dumps(model))
    fit(model, 1 + RANK)
    assert weights_of(model) == [[-1], [-6]][RANK]


def test_other_optimizers_stay_local():
    model = make_model(LossScale(SGDS[0](1.0)))
    fit(model, 1)
    assert weights_of(model) == [-1 - 2 * RANK]


@for_each_sgd
@pytest.mark.parametrize("order", ["inside", "outside", "compile", "twice"])
def test_overflow_on_one_rank_skips_the_step_on_all(sgd, order):
    try:
        keras.mixed_precision.set_global_policy("mixed_float16" if order == "twice" else "float32")
        optimizer = hvd.DistributedOptimizer(LossScale(sgd(1.0)) if order == "inside" else sgd(1.0))
        if order == "compile":
            keras.mixed_precision.set_global_policy("mixed_float16")
        else:
            keras.mixed_precision.set_global_policy("float32")
            optimizer = optimizer if order == "inside" else LossScale(optimizer)
        model = make_model(optimizer)
    finally:
        keras.mixed_precision.set_global_policy("float32")
    fit(model, 3, numpy.float32([[0.25], [1e38], [0.25]] if RANK else [[0.75]] * 3))
    assert weights_of(model) == [-1]


@for_each_sgd
def test_local_layers_survive_saving_and_the_broadcast(tmp_path, sgd):
    model = make_pair()
    own = model.get_layer("own")
    own.set_weights([numpy.full((1, 1), 10.0 * RANK)])
    optimizer = hvd.PartialDistributedOptimizer(sgd(1.0, momentum=0.5), local_layers=[own])
    model.compile(optimizer, "mae")
    fit(model, 1)
    model = COPIES["hvd.load_model"](model, tmp_path) if sgd is SGDS[0] else model
    fit(model, 1, callbacks=[Broadcast(0)])
    assert weights_of(model) == [10 * RANK - 2.5 * (1 + 2 * RANK) / 2, -5]


def test_overflow_in_a_local_gradient_skips_the_step_on_all():
    inputs = keras.Input((2,))
    outputs = [dense("own")(inputs[:, :1]), dense("all")(inputs[:, 1:])]
    model = keras.Model(inputs, keras.layers.Add()(outputs))
    layer = model.get_layer("own")
    optimizer = hvd.PartialDistributedOptimizer(LossScale(SGDS[0](1.0)), local_layers=layer)
    model.compile(optimizer, "mae")
    fit(model, 2, numpy.float32([[1e38 if RANK else 1, 1], [1, 1]]))
    assert weights_of(model) == [-0.5, -1]


def test_ranks_with_different_options_are_reported():
    model = make_model(hvd.DistributedOptimizer(SGDS[0](1.0), backward_passes_per_step=1 + RANK))
    with pytest.raises(MismatchError, match=r"rank 1 has \{'backward_passes_per_step': 2"):
        fit(model, 1, callbacks=[Broadcast(0)])


@pytest.mark.parametrize(
    "options",
    [{"backward_passes_per_step": 0}, {"op": 9}, {"compression": 16}, {"groups": -1},
     {"op": hvd.Sum, "gradient_predivide_factor": 2.0}, {"process_set": [0]}],
)  # fmt: skip
def test_invalid_options_are_named(options):
    with pytest.raises(UsageError, match=list(options)[-1]):
        hvd.DistributedOptimizer(SGDS[0](1.0), **options)


def test_broadcast_keeps_the_seeds_of_the_ranks():
    keras.utils.set_random_seed(RANK)
    dropout = keras.layers.Dropout(0.5)
    model = keras.Sequential([keras.Input((200,)), dropout, keras.layers.Dense(1)])
    model.compile(hvd.DistributedOptimizer(SGDS[0](0.001)), "mse")
    ones = numpy.ones((1, 200), "float32")
    fit(model, 1, ones, callbacks=[Broadcast(0)])
    assert_array_equal(*hvd.allgather(model.get_weights()[0][None]))
    masks = hvd.allgather(dropout(ones, training=True))
    assert (masks[0] != masks[1]).any()


def test_every_kind_of_metric_is_averaged():
    logs = {
        "loss": 1.0 + RANK, "count": RANK, "f1": numpy.float32([RANK, 1]), "text": "a",
        "nested": {"inner": 3.0 * RANK}, "uneven": numpy.ones(1 + RANK), f"only {RANK}": 5.0,
        "tensor": keras.layers.Identity()(numpy.full((1, 2), RANK, "float32")), "none": None,
    }  # fmt: skip
    hvd.callbacks.MetricAverageCallback().on_epoch_end(0, logs)
    numpy.testing.assert_equal(
        logs,
        {
            "loss": 1.5,
            "count": 0.5,
            "f1": [0.5, 1],
            "text": "a",
            "nested": {"inner": 1.5},
            "uneven": numpy.ones(1 + RANK),
            f"only {RANK}": 5,
            "tensor": [[0.5, 0.5]],
            "none": None,
        },
    )


@pytest.mark.parametrize(
    ("module", "expected"), [(hvd, [1, 0.5, 0.5, 0.5]), (horovod, [1, 1, 0.5, 0.25])]
)
def test_constant_multiplier_decays_only_under_horovods_name(module, expected):
    model = make_model(module.DistributedOptimizer(SGDS[0](1.0)))
    schedule = module.callbacks.LearningRateScheduleCallback(1.0, 0.5, start_epoch=1)
    assert fit(model, 1, epochs=4, callbacks=[schedule])["lr"] == expected
    assert weights_of(model) == [-2 * sum(expected)]


@for_each_sgd
def test_horovods_warmup_corrects_the_momentum(sgd):
    model = make_model(horovod.DistributedOptimizer(sgd(1.0, momentum=0.5)))
    fit(model, 2, epochs=3, callbacks=[horovod.callbacks.LearningRateWarmupCallback(1.0, 2)])
    velocity = weight = 0
    for rate in (0.625, 0.75, 0.875, 1, 1, 1):  # SGD with the rate outside of the velocity
        velocity = 0.5 * velocity + 2
        weight -= rate * velocity
    assert_allclose(weights_of(model), [weight], rtol=1e-6)


@needs_keras_3
def test_horovods_argument_after_op_is_the_number_of_groups():
    leading = (None, "", "", hvd.Compression.none, False, 1.0, hvd.Average)
    model = make_model(horovod.DistributedOptimizer(SGDS[0](1.0), *leading, 4))
    fit(model, 2)
    assert_allclose(weights_of(model), [-4])  # as backward_passes_per_step, 4 would give no update


def test_best_model_checkpoint_keeps_the_best_epoch(tmp_path):
    model = make_model(hvd.DistributedOptimizer(SGDS[0](1.0)))
    with pytest.raises(UsageError, match="mode by keyword"):
        hvd.callbacks.BestModelCheckpoint("loss", 0, "max")
    checkpoint = hvd.callbacks.BestModelCheckpoint(monitor="loss", mode="max")
    with pytest.raises(UsageError, match="filepath"):
        fit(model, 1, callbacks=[checkpoint])
    checkpoint.filepath = str(tmp_path / "best.keras")
    fit(model, 1, epochs=3, callbacks=[checkpoint])
    assert weights_of(keras.models.load_model(checkpoint.filepath)) == [-2]


@for_each_sgd
def test_state_restores_the_commit_of_a_callback(sgd):
    def make():
        optimizer = hvd.DistributedOptimizer(sgd(1.0, momentum=0.5), backward_passes_per_step=2)
        return make_model(optimizer)

    model = make()
    uninterrupted = make()
    state = hvd.elastic.KerasState(model, epoch=RANK, batch=0)
    state.sync()
    elastic = hvd.elastic
    kinds = elastic.UpdateEpochStateCallback, elastic.UpdateBatchStateCallback
    callbacks = [*(kind(state) for kind in kinds), elastic.CommitStateCallback(state, 2)]
    fit(model, 3, callbacks=callbacks)
    fit(model, 2, callbacks=callbacks[:2])
    state.restore()
    assert (state.epoch, state.batch) == (1, 0)
    fit(model, 3)
    fit(uninterrupted, 6)
    assert weights_of(model) == weights_of(uninterrupted) == [-17]


def test_collectives_take_horovods_arguments():
    assert hvd.allreduce(1.0 + RANK, "sum", False).numpy() == 3
    assert hvd.allreduce(value=[1.0001], compression=hvd.Compression.fp16).tolist() == [1]
    assert hvd.broadcast(array=numpy.array(RANK), root_rank=1) == 1
    assert hvd.reducescatter([1.0, 3.0 + 2 * RANK]).tolist() == [[1], [4]][RANK]
    assert hvd.allgather_object(str(RANK)) == ["0", "1"]
    if RANK == 1:
        assert hvd.allreduce(4.0, op=hvd.Sum) == 4
    assert hvd.join() == 1


@pytest.mark.skipif(not IS_KERAS_2, reason="Keras 3 has no compute_gradients")
@for_each_sgd
def test_computed_gradients_are_reduced_once(sgd):
    import tensorflow as tf

    weight = tf.Variable(0.0)
    optimizer = hvd.DistributedOptimizer(sgd(1.0), op=hvd.Sum)
    ((gradient, _),) = optimizer.compute_gradients(lambda: weight * (1 + 2 * RANK), [weight])
    assert gradient == 4
    optimizer.apply_gradients([(gradient / 2, weight)])
    assert weight == -2
    optimizer.apply_gradients([(tf.constant(1.0), weight)])
    assert weight == -4


ROWS = numpy.random.default_rng(0).normal(size=(24, 3)).astype("float32")


def make_regression(optimizer, seed=0):
    """Returns a model whose gradients depend on the data and on the weights."""
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2, name="a"), dense("b")])
    draw = numpy.random.default_rng(seed)
    model.set_weights([draw.normal(size=each.shape) for each in model.get_weights()])
    model.compile(optimizer, keras.losses.MeanSquaredError())
    return model


def train(model, start, stop, is_alone=False, **options):
    """Trains on batches of two rows. A rank takes one row of each, unless it trains alone."""
    rows = ROWS[2 * start : 2 * stop] if is_alone else ROWS[2 * start + RANK : 2 * stop : 2]
    model.fit(rows, rows.sum(1), 1 + is_alone, shuffle=False, verbose=0, **options)
    return numpy.concatenate([each.ravel() for each in model.get_weights()])


def adam(**options):
    return keras.optimizers.Adam(
        keras.optimizers.schedules.ExponentialDecay(0.1, 1, 0.9), **options
    )


def two_optimizers(**options):
    parts = {".*a/.*": keras.optimizers.Adam(0.1, **options)}
    return keras.optimizers.MultiOptimizer(
        keras.optimizers.OptimizerMap(keras.optimizers.SGD(0.01, **options), parts)
    )


OPTIMIZERS = {
    "clipping": lambda **options: adam(global_clipnorm=0.5, **options),
    "fixed loss scale": lambda **options: SGDS[0](0.01, loss_scale_factor=8.0, **options),
    "dynamic loss scale": lambda **options: LossScale(adam(**options), dynamic_growth_steps=2),
    **({"two": two_optimizers} if hasattr(keras.optimizers, "MultiOptimizer") else {}),
}


@needs_keras_3
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_accumulation_matches_one_process(kind):
    make = OPTIMIZERS[kind]
    options = {"backward_passes_per_step": 3, "average_aggregated_gradients": True}
    model = make_regression(hvd.DistributedOptimizer(make(), **options))
    train(model, 0, 4, callbacks=[Broadcast(0)])
    weights = train(model, 4, 9, callbacks=[Broadcast(0)])  # a broadcast between two updates
    expected = train(make_regression(make(gradient_accumulation_steps=3)), 0, 9, is_alone=True)
    assert_allclose(weights, expected, rtol=1e-4)
    assert_array_equal(*hvd.allgather(weights[None]))


@pytest.mark.parametrize(
    "way", ["option", "loss scale", pytest.param("Keras' own", marks=needs_keras_3)]
)
def test_accumulated_gradients_are_sent_once(way):
    if way == "Keras' own":
        optimizer = hvd.DistributedOptimizer(SGDS[0](0.0, gradient_accumulation_steps=4))
    else:
        optimizer = hvd.DistributedOptimizer(SGDS[0](0.0), backward_passes_per_step=4)
    model = keras.Sequential([keras.Input((10000,)), dense("only")])
    model.compile(LossScale(optimizer) if way == "loss scale" else optimizer, "mae")
    before = metrics()["submitted_bytes"]
    fit(model, 8, numpy.ones((8, 10000), "float32"))
    assert round((metrics()["submitted_bytes"] - before) / 40000) == 2


@needs_keras_3
def test_overflow_on_one_rank_skips_one_accumulated_pass_on_all():
    optimizer = hvd.DistributedOptimizer(LossScale(SGDS[0](1.0)), backward_passes_per_step=2)
    model = make_model(optimizer)
    fit(model, 3, numpy.float32([[0.25], [1e38], [0.25]] if RANK else [[0.75]] * 3))
    assert weights_of(model) == [-1]


@needs_keras_3
def test_commit_between_updates_keeps_the_gradients_of_a_lost_rank():
    def make():
        return make_regression(hvd.DistributedOptimizer(adam(), backward_passes_per_step=3))

    model = make()
    state = hvd.elastic.KerasState(model)
    train(model, 0, 4, callbacks=[hvd.elastic.CommitStateCallback(state, 100)])
    if RANK == 1:  # a replacement
        model = make()
        state = hvd.elastic.KerasState(model)
    state.sync()
    assert_allclose(train(model, 4, 6), train(make(), 0, 6), rtol=1e-5)


def reloaded(model, folder, way, **options):
    if way == "directory":
        model.save(path := folder / "model", zipped=False)
    else:
        model.save(path := folder / f"model.{way}")
    return hvd.load_model(path, **options)


@needs_keras_3
@pytest.mark.parametrize(
    ("way", "kind", "passes"),
    [("keras", "clipping", 2), ("directory", "clipping", 1), ("hdf5", "fixed loss scale", 1)]
    + [("h5", kind, 2) for kind in OPTIMIZERS if kind != "fixed loss scale"]
    + [("keras", kind, 2) for kind in list(OPTIMIZERS)[2:]],
)
def test_resumed_training_matches_an_uninterrupted_run(tmp_path, way, kind, passes):
    optimizer = hvd.DistributedOptimizer(OPTIMIZERS[kind](), backward_passes_per_step=passes)
    model = make_regression(optimizer)
    train(model, 0, 4)
    loaded = reloaded(reloaded(model, tmp_path, way), tmp_path, "keras")
    assert_array_equal(train(loaded, 4, 8), train(model, 4, 8))


@needs_keras_3
@pytest.mark.parametrize("way", ["keras", "h5"])
def test_loading_with_accumulation_keeps_the_state(tmp_path, way):
    # Keras puts the moving averages before the accumulators. On JAX, it cannot fit twice with them.
    use_ema = keras.backend.backend() != "jax"
    model = make_regression(keras.optimizers.Adam(0.1, use_ema=use_ema, ema_momentum=0.0))
    train(model, 0, 3, is_alone=True)
    options = {"backward_passes_per_step": 2, "average_aggregated_gradients": True}
    loaded = reloaded(reloaded(model, tmp_path, way, **options), tmp_path, "keras")
    model.fit(ROWS[8:16], ROWS[8:16].sum(1), 4, shuffle=False, verbose=0)
    expected = numpy.concatenate([each.ravel() for each in model.get_weights()])
    assert_allclose(train(loaded, 4, 8), expected, rtol=1e-4)


@needs_keras_3
def test_loading_partial_sums_warns(tmp_path):
    model = make_model(hvd.DistributedOptimizer(SGDS[0](1.0), backward_passes_per_step=2))
    fit(model, 1)
    with pytest.warns(UserWarning, match="saved between two updates"):
        reloaded(model, tmp_path, "keras")


@for_each_sgd
@pytest.mark.parametrize("passes", [1, 2])
def test_missing_broadcast_warns_once(sgd, passes):
    optimizer = hvd.DistributedOptimizer(sgd(0.01), backward_passes_per_step=passes)
    message = r"a/kernel' on rank 1 differs from that on rank 0 \(3 of 3.*BroadcastGlobalVariables"
    with pytest.warns(DivergenceWarning, match=message) as caught:
        train(make_regression(optimizer, seed=RANK), 0, 6)
    assert [each.category for each in caught].count(DivergenceWarning) == 1


@pytest.mark.parametrize("scales_loss", [False, True])
def test_different_learning_rates_are_named(scales_loss):
    optimizer = hvd.DistributedOptimizer(SGDS[0](2.0 ** (RANK - 7)))
    if scales_loss:
        optimizer = LossScale(optimizer)
    message = "The learning rate is 0.015625 on rank 1 and 0.0078125 on rank 0"
    with pytest.warns(DivergenceWarning, match=message) as caught:
        train(make_regression(optimizer), 0, 3)
    assert [each.filename for each in caught if each.category is DivergenceWarning] == [__file__]


def test_replica_check_can_be_disabled():
    optimizer = hvd.DistributedOptimizer(SGDS[0](0.01), check_replicas=False)
    train(make_regression(optimizer, seed=RANK), 0, 3)


def test_missing_broadcast_after_join_warns():
    model = make_regression(hvd.DistributedOptimizer(SGDS[0](0.01)))
    train(model, 0, 9 + 2 * RANK)
    hvd.join()
    with pytest.warns(DivergenceWarning, match=r"after join\(\)"):
        train(model, 0, 2)


def test_ranks_with_different_step_counts_compare_together(tmp_path):
    model = make_regression(hvd.DistributedOptimizer(SGDS[0](0.01)))
    train(model, 0, 3)
    if RANK == 0:
        model = COPIES["hvd.load_model"](model, tmp_path)
    assert_array_equal(*hvd.allgather(train(model, 3, 9)[None]))


@pytest.mark.parametrize("steps", [(1, 1), (1, 3)])
def test_missing_distributed_optimizer_warns(steps):
    model = make_regression(SGDS[0](0.01), seed=RANK)
    with pytest.warns(DivergenceWarning, match=r"rank 1 differs.*hvd\.DistributedOptimizer"):
        train(model, 0, steps[RANK], callbacks=[Broadcast(0)])


@pytest.mark.parametrize("way", ["callback", "state"])
def test_broadcast_updates_the_statistics_of_normalization(way):
    def make(rank):
        normalization = keras.layers.Normalization()
        normalization.adapt(ROWS * (1 + rank) + 5 * rank)
        model = keras.Sequential([keras.Input((3,)), normalization, dense("only")])
        model.compile(hvd.DistributedOptimizer(SGDS[0](0.1)), "mse")
        return model

    model = make(RANK)
    expected = make(0)
    model.predict(ROWS, verbose=0)  # The compiled functions contain this rank's statistics.
    model.train_on_batch(ROWS[:1], numpy.zeros(1))
    if way == "state":
        hvd.elastic.KerasState(model).sync()
    train(model, 0, 2, callbacks=[Broadcast(0)] if way == "callback" else [])
    train(expected, 0, 2)
    assert_array_equal(model.predict(ROWS, verbose=0), expected.predict(ROWS, verbose=0))


@pytest.mark.parametrize("kind", ["vocabulary", "bin boundaries"])
def test_broadcast_warns_of_different_tables(kind):
    def make(last):
        if kind == "vocabulary":
            layer = keras.layers.IntegerLookup(vocabulary=[1, last], name="table")
        else:
            layer = keras.layers.Discretization([1.0, float(last)], name="table")
        return keras.Sequential([keras.Input((1,), dtype="int32"), layer])

    hvd.elastic.KerasState(make(2)).sync()
    with pytest.warns(DivergenceWarning, match="'table' on rank 1 differs.*adapt"):
        hvd.elastic.KerasState(make(2 + RANK)).sync()


@needs_keras_3
def test_gradient_that_is_none_on_one_rank_is_named():
    variables = [keras.Variable([0.0], name=name) for name in ("shared", "branch")]
    one = keras.ops.ones((1,))
    with pytest.raises(MismatchError, match="is None" + ("" if RANK else ".*this rank: 'branch'")):
        hvd.DistributedOptimizer(SGDS[0](1.0)).apply([one, one if RANK else None], variables)
