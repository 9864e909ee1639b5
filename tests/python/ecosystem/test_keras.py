"""Keras ``fit`` on two ranks, with each Keras backend."""

from __future__ import annotations

import json
import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from regression import ALONE, EXAMPLES, HORARUN, horarun, needs, run, run_cases
from support.network.hosts import network

pytestmark = pytest.mark.full

PROGRAM = str(Path(__file__).with_name("keras_program.py"))
PLAIN = """
import keras, sys
keras.saving.load_model(sys.argv[1] + "/1.2.keras")
assert "hora.keras" not in sys.modules
"""
OVERFLOW = """
import hora.keras as hvd, keras, numpy
hvd.init()
keras.config.set_dtype_policy("mixed_float16")
keras.utils.set_random_seed(1)
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01)), loss="mse")
before = model.get_weights()[0].copy()
inputs, targets = numpy.ones((8, 4)), numpy.ones((8, 1))
model.train_on_batch(inputs, targets * (numpy.inf if hvd.rank() == 1 else 1))
assert (model.get_weights()[0] == before).all()
model.train_on_batch(inputs, targets)
assert (model.get_weights()[0] != before).all()

scaled = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.01), initial_scale=8.0)
model.compile(hvd.DistributedOptimizer(scaled, backward_passes_per_step=2), loss="mse")
before = model.get_weights()[0].copy()
for steps in (False, True):
    model.train_on_batch(inputs, targets * hvd.rank())
    assert (model.get_weights()[0] != before).all() == steps
numpy.testing.assert_array_equal(*hvd.allgather(model.get_weights()[0][None]))
"""
ELASTIC = str(Path(__file__).with_name("keras_elastic_program.py"))
STAGES = str(Path(__file__).with_name("keras_stages_program.py"))
RESUMED = """
import hora.keras as hvd, keras, numpy
hvd.init()
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01, momentum=0.9)), loss="mse")
if hvd.rank() == 0:  # as if it had loaded a checkpoint
    model.optimizer.build(model.trainable_variables)
    model.optimizer.iterations.assign(7)
callback = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
callback.set_model(model)
callback.on_train_begin()
for variable in [*model.variables, *model.optimizer.variables]:
    numpy.testing.assert_array_equal(*hvd.allgather(keras.ops.convert_to_numpy(variable)[None]))
assert model.optimizer.iterations == 7

import sys
model.save(path := f"{sys.argv[1]}/{hvd.rank()}.keras")
model = hvd.load_model(path)
rates = [
    hvd.callbacks.LearningRateWarmupCallback(0.5, warmup_epochs=1),
    hvd.callbacks.LearningRateScheduleCallback(0.5, 0.25, start_epoch=1),
]
model.fit(numpy.ones((8, 4)), numpy.full(8, hvd.rank()), epochs=2, callbacks=rates, verbose=0)
numpy.testing.assert_array_equal(*hvd.allgather(model.get_weights()[0][None]))
assert model.optimizer.learning_rate == 0.125
"""


@needs("keras")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("backend", ["torch", pytest.param("jax", marks=needs("jax"))])
def test_overflow_on_one_rank_skips_the_step_on_all(tmp_path, monkeypatch, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    (tmp_path / "overflow.py").write_text(OVERFLOW)
    run(HORARUN, str(tmp_path / "overflow.py"), tmp_path)


@needs("keras")
@pytest.mark.timeout(300)
def test_broadcast_copies_optimizer_state_built_only_on_root(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    (tmp_path / "resumed.py").write_text(RESUMED)
    run(HORARUN, str(tmp_path / "resumed.py"), tmp_path)


@needs("keras")
@pytest.mark.timeout(900)  # five processes import a framework
@pytest.mark.parametrize(
    "backend", [pytest.param("tensorflow", marks=pytest.mark.basic), "jax", "torch"]
)
def test_ranks_match_single_process(tmp_path, monkeypatch, backend):
    if find_spec(backend) is None:
        pytest.skip(f"{backend} is not installed")
    monkeypatch.setenv("KERAS_BACKEND", backend)
    for launcher in (ALONE, HORARUN):
        run(launcher, PROGRAM, tmp_path)
    single, *ranks = (
        json.loads((tmp_path / f"{n}.json").read_text()) for n in ("0.1", "0.2", "1.2")
    )
    for trained in ranks:
        assert trained["weights"] == pytest.approx(single["weights"], abs=1e-5)
        assert trained["loss"] == pytest.approx(single["loss"], rel=1e-5)
    (tmp_path / "plain.py").write_text(PLAIN)
    run(ALONE, str(tmp_path / "plain.py"), tmp_path)  # the saved model loads without hora


@needs("keras")
@pytest.mark.timeout(700)
@pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=needs(name)) for name in ("tensorflow", "jax", "torch")]
)
def test_api_on_two_ranks(tmp_path, monkeypatch, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    run_cases("keras_cases.py", tmp_path)


@needs("keras")
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=needs(name)) for name in ("tensorflow", "jax", "torch")]
)
def test_reduction_between_hosts_starts_during_the_backward_pass(tmp_path, monkeypatch, backend):
    if reason := network.unavailable_reason():
        pytest.skip(reason)
    folder = Path(__file__).parent
    paths = f"{folder.parents[2]}:{folder.parent}:{os.environ.get('PYTHONPATH', '')}"
    monkeypatch.setenv("PYTHONPATH", paths.rstrip(":"))
    monkeypatch.setenv("KERAS_BACKEND", backend)
    launcher = sys.executable, "-m", "benchmarks.cluster", "2x1"
    output = run(launcher, str(folder / "overlap_program.py"), tmp_path)
    assert output.count("finished") == 2
    assert output.count("reported True") == (2 if backend == "torch" else 0)


@needs("tensorflow", "tf_keras")
@pytest.mark.timeout(700)
def test_api_on_two_ranks_with_keras_2(tmp_path, monkeypatch):
    monkeypatch.setenv("TF_USE_LEGACY_KERAS", "1")
    run_cases("keras_cases.py", tmp_path)


@needs("keras")
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=needs(name)) for name in ("tensorflow", "jax")]
)
@pytest.mark.allow_stderr("PeerFailedError")  # the framework logs the error of a callback
def test_elastic_fit_matches_an_uninterrupted_run(tmp_path, monkeypatch, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    run(horarun("--min-np", "2"), ELASTIC, tmp_path)


@needs("keras", "tensorflow")
@pytest.mark.timeout(400)
@pytest.mark.allow_stderr("PeerFailedError")  # the framework logs the error of a callback
def test_stages_of_keras_and_tensorflow_states_recover(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "tensorflow")
    run(horarun("--min-np", "2"), STAGES, tmp_path)
    assert len(list(tmp_path.glob("killed*"))) == 3


@needs("keras", "sklearn")
def test_example(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    printed = run(HORARUN, str(EXAMPLES / "19_keras.py"), tmp_path)
    assert float(re.search(r"2 ranks: ([\d.]+) of new digits", printed)[1]) >= 0.9
