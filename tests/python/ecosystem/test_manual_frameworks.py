"""The manual's examples for TensorFlow and Keras, and for jobs on Ray and Spark."""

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
