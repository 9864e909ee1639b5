"""Fixtures for the tests with other frameworks."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest
from support.network.loopback_namespace import other_interfaces, run_in_new_namespace

_QUICK = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"  # speeds up the JVM's startup
# Each executor is a separate process, as on a cluster.
_SPARK_OPTIONS = (
    "--master",
    "local-cluster[2,1,1024]",
    "--conf",
    "spark.driver.host=127.0.0.1",
    "--conf",
    "spark.driver.bindAddress=127.0.0.1",
    "--conf",
    "spark.ui.enabled=false",
    "--conf",
    f"spark.driver.defaultJavaOptions={_QUICK}",
    "--conf",
    f"spark.executor.defaultJavaOptions={_QUICK}",
)


@pytest.fixture
def loopback_only():
    """Runs the test in a network namespace that has only loopback, or skips it."""


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    if "loopback_only" not in pyfuncitem.fixturenames or not other_interfaces():
        return None
    run_in_new_namespace(pyfuncitem)
    return True


@pytest.fixture
def local_ray(loopback_only, tmp_path, monkeypatch):
    """Makes a Ray cluster that the test starts listen on loopback and contact no other host."""
    # Otherwise Ray replaces 127.0.0.1 with the host's address and listens on all interfaces.
    monkeypatch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    monkeypatch.setenv("RAY_worker_niceness", "0")  # otherwise other processes starve the workers
    # Without this file, Ray queries the cloud metadata services even if reporting is disabled.
    (tmp_path / "ray_bootstrap_config.yaml").write_text("{}")
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.fixture
def spark_submit(loopback_only, monkeypatch):
    """Returns the spark-submit command, without the script, for a cluster on loopback."""
    home = Path(pytest.importorskip("pyspark").__file__).parent
    if shutil.which("java") is None:
        pytest.skip("Java is not installed")
    monkeypatch.setenv("SPARK_HOME", str(home))
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    monkeypatch.setenv("PYSPARK_PYTHON", sys.executable)
    monkeypatch.setenv("PYTHONPATH", ":".join([str(Path(__file__).parent), *sys.path]))
    return str(home / "bin" / "spark-submit"), *_SPARK_OPTIONS
