"""TensorFlow tensors and tapes on two ranks, and programs written for Horovod."""

from __future__ import annotations

import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest
from regression import HORARUN, horarun, needs, run, run_cases

pytestmark = [pytest.mark.full, needs("tensorflow")]

BY_TAPE = Path(__file__).with_name("horovod_tape_program.py").read_text()
BY_FIT = """
import horovod.tensorflow.keras as hvd

optimizer = hvd.DistributedOptimizer(
    tf.optimizers.Adam(0.01), backward_passes_per_step=1, average_aggregated_gradients=True
)
model = tf.keras.Sequential([tf.keras.layers.Flatten(), tf.keras.layers.Dense(10, "softmax")])
if hvd.rank() == 0:
    model.build((8, 8, 8, 1))  # as if loaded
model.compile(
    loss=tf.losses.SparseCategoricalCrossentropy(),
    optimizer=optimizer,
    metrics=["accuracy"],
    experimental_run_tf_function=False,
)
callbacks = [
    hvd.callbacks.BroadcastGlobalVariablesCallback(0),
    hvd.callbacks.MetricAverageCallback(),
    hvd.callbacks.LearningRateWarmupCallback(initial_lr=0.01, warmup_epochs=2, verbose=1),
]
history = model.fit(data, steps_per_epoch=2, epochs=3, callbacks=callbacks, verbose=0).history
numpy.testing.assert_array_equal(*hvd.allgather(numpy.array(history["loss"])[None]))
"""
OVERFLOW = """
tf.keras.mixed_precision.set_global_policy("mixed_float16")
model = tf.keras.Sequential([tf.keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(tf.optimizers.SGD(0.01)), loss="mse")
model.build((8, 4))
before = model.get_weights()[0]
inputs, targets = numpy.full((8, 4), 0.1), numpy.ones((8, 1))
model.train_on_batch(inputs, targets * (numpy.inf if hvd.rank() == 1 else 1))
numpy.testing.assert_array_equal(model.get_weights()[0], before)
model.train_on_batch(inputs, targets)
assert (model.get_weights()[0] != before).all()
"""
DATA_SERVICE = """
import sys
import hora.tensorflow as hvd
import tensorflow as tf
from hora.tensorflow.data.compute_service import TfDataServiceConfig, tf_data_service

hvd.init()
config = TfDataServiceConfig.read(sys.argv[1] + "/service.json", wait_for_file_creation=True)
squares = tf.data.Dataset.range(20).map(tf.square)
if config.dispatcher_side == "compute":
    own = squares.send_to_data_service(config, hvd.rank(), hvd.size(), reuse_dataset=True)
    values = sum(hvd.allgather_object([int(each) for each in own]), [])
else:
    with tf_data_service(config, hvd.rank()) as address:
        own = squares.apply(tf.data.experimental.service.distribute("distributed_epoch", address))
        values = [int(each) for each in own]
        hvd.barrier()
assert sorted(values) == [each**2 for each in range(20)], values
if hvd.rank() == 0:
    config.compute_client().shutdown()
"""
CHECK_SAME_WEIGHTS = """
for weights in model.get_weights():
    numpy.testing.assert_array_equal(*hvd.allgather(weights[None]))
"""


@pytest.mark.basic
def test_operations_and_a_tape(tmp_path):
    run(HORARUN, str(Path(__file__).with_name("tensorflow_program.py")), tmp_path)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("keras", [2, 3])
@pytest.mark.allow_stderr("the ranks train different models")
def test_horovod_programs_need_only_a_new_import(tmp_path, monkeypatch, keras):
    program = (BY_TAPE + CHECK_SAME_WEIGHTS + BY_FIT + CHECK_SAME_WEIGHTS).replace(
        "import horovod.", "import hora."
    )
    if keras == 2:
        if find_spec("tf_keras") is None:
            pytest.skip("tf_keras is not installed")
        monkeypatch.setenv("TF_USE_LEGACY_KERAS", "1")
        program += OVERFLOW
    else:  # remove the usage that Keras 3 itself rejects
        program = program.replace("optimizer.variables()", "optimizer.variables")
        program = program.replace("    experimental_run_tf_function=False,\n", "")
    (tmp_path / "program.py").write_text(program)
    run(HORARUN, str(tmp_path / "program.py"), tmp_path)


@pytest.mark.timeout(700)
@pytest.mark.parametrize("keras", [pytest.param(2, marks=needs("tf_keras")), 3])
def test_api_on_two_ranks(tmp_path, monkeypatch, keras):
    monkeypatch.setenv("TF_USE_LEGACY_KERAS", str(int(keras == 2)))
    run_cases("tensorflow_cases.py", tmp_path)


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("loopback_only")
@pytest.mark.parametrize("side", ["compute", "training"])
def test_data_service_delivers_each_element_once(tmp_path, monkeypatch, side):
    command = [
        *horarun("--horovod", ranks=1),
        "-m",
        "horovod.tensorflow.data.compute_worker",
        "--dispatcher-side",
        side,
    ]
    check_data_service(command, tmp_path, monkeypatch)


@pytest.mark.timeout(400)
def test_data_service_on_spark_delivers_each_element_once(tmp_path, monkeypatch, spark_submit):
    program = find_spec("hora.spark.tensorflow.compute_worker").origin
    check_data_service([*spark_submit, program], tmp_path, monkeypatch)


def check_data_service(command, folder, monkeypatch):
    """Runs a training job against the service that ``command`` starts."""
    monkeypatch.setenv("HORA_NETWORK_INTERFACES", "lo")
    (folder / "program.py").write_text(DATA_SERVICE)
    with subprocess.Popen([*command, str(folder / "service.json"), "--timeout", "300"]) as service:
        try:
            run(HORARUN, str(folder / "program.py"), folder)
            assert service.wait(60) == 0
        finally:
            service.terminate()
