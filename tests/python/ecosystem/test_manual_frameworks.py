"""The manual's examples for TensorFlow, Keras, Lightning, Optuna, loggers, Ray and Spark."""

from __future__ import annotations

import shutil

import pytest
from regression import ALONE, HORARUN, needs, run
from support.package import manual

pytestmark = pytest.mark.full

# Prepended to an example: a training function and a local cluster.
_TRAIN = """
import os
import sys


def train(rate):
    import hora

    hora.init()
    return rate * hora.rank()


os.environ["PYTHONPATH"] = ":".join(sys.path)
"""
CLUSTERS = {
    "ray": """
import hora.ray
import ray

ray.init(
    num_cpus=4, include_dashboard=False, object_store_memory=10**8, _node_ip_address="127.0.0.1"
)
""",
    "pyspark": """
import hora.spark
from pyspark.sql import SparkSession

os.environ["PYSPARK_PYTHON"] = sys.executable
builder = SparkSession.builder.master("local[4]").config("spark.ui.enabled", "false")
for name in ("spark.driver.host", "spark.driver.bindAddress"):
    builder = builder.config(name, "127.0.0.1")
builder.getOrCreate()
""",
}
_FILE_TABLE = f"""
import sys

sys.path.insert(0, {str(manual.ROOT / "tests/python")!r})

import hora.torch as hvd
from support.package import file_table

hvd.init()
for case, usage in file_table.USAGES.items():
    if usage.needs:
        file_table.check_row(hvd, case)
"""
# The program around the example of Optuna. More than 10 trials include some that use the results.
_SEARCH = """
import hora.torch as hvd
import optuna
import torch


def objective(trial):
    hvd.set_seed(0)
    inputs, model = torch.randn(8, 4), torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), trial.suggest_float("lr", 0.01, 0.3))
    if is_divided:
        optimizer = hvd.wrap_optimizer(optimizer, model)
        model = hvd.data_parallel(model)
    model(inputs).square().mean().backward()
    optimizer.step()
    return model(inputs).square().mean().item()


hvd.init()
optuna.logging.set_verbosity(optuna.logging.ERROR)
trials = []
for is_divided in (False, True):
    exec({example!r})
    trials.append([(each.params["lr"], each.value) for each in study.trials])
torch.testing.assert_close(trials[1], trials[0], rtol=0, atol=1e-5)
assert len(trials[1]) > 10 and hvd.allgather_object(trials[1]) == [trials[1]] * 2
assert len(set(hvd.allgather_object(study.study_name))) == 1  # HyperbandPruner depends on it
"""
# The program around the example of Lightning. A plain loop gives the expected weights.
_FIT = """
import torch


def Net():
    torch.manual_seed(0)
    return torch.nn.Linear(4, 2)


torch.manual_seed(1)
dataset = torch.utils.data.TensorDataset(torch.randn(20, 4), torch.arange(20) % 2)
loader = torch.utils.data.DataLoader(dataset, 7)
expected = Net()
optimizer = torch.optim.AdamW(expected.parameters())
for inputs, labels in [*loader] * 3:
    optimizer.zero_grad()
    torch.nn.functional.cross_entropy(expected(inputs), labels).backward()
    optimizer.step()
{example}
assert hvd.size() == 2
torch.testing.assert_close(classifier.network.state_dict(), expected.state_dict())
"""


@needs("tensorboardX", "tqdm")
def test_lines_for_loggers_give_the_outputs_of_one_process(tmp_path):
    (tmp_path / "program.py").write_text(_FILE_TABLE)
    run(HORARUN, str(tmp_path / "program.py"), tmp_path)


@needs("optuna")
def test_search_with_a_seeded_sampler_has_the_trials_of_one_process(tmp_path):
    (block,) = manual.python("optuna")
    (tmp_path / "program.py").write_text(_SEARCH.format(example=block.text))
    run(HORARUN, str(tmp_path / "program.py"), tmp_path)


@needs("lightning")
def test_lightning_module_gets_the_weights_of_one_process(tmp_path):
    (block,) = manual.python("lightning")
    (tmp_path / "program.py").write_text(_FIT.format(example=block.text))
    run(HORARUN, str(tmp_path / "program.py"), tmp_path)


@pytest.mark.timeout(300)
@needs("jax", "tensorflow", "keras")
def test_frameworks(tmp_path):
    """Runs all examples in one job, because importing TensorFlow is slow."""
    program = "\n".join(block.text for block in manual.python("framework"))
    assertion = "assert [float(one) for one in gradients[0]] == [0.5, 0.5]\n"
    (tmp_path / "program.py").write_text(program + assertion)
    run(HORARUN, str(tmp_path / "program.py"), tmp_path)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("block", manual.python("cluster"), ids=str)
@pytest.mark.usefixtures("local_ray")
def test_clusters(block, tmp_path):
    package = "ray" if "hora.ray" in block.text else "pyspark"
    pytest.importorskip(package)
    if package == "pyspark" and shutil.which("java") is None:
        pytest.skip("Java is not installed")
    assertion = "assert results == [1e-3 * rank for rank in range(4)]\n"
    program = _TRAIN + CLUSTERS[package] + block.text + assertion
    (tmp_path / "program.py").write_text(program)
    run(ALONE, str(tmp_path / "program.py"), tmp_path, deadline_s=280)
