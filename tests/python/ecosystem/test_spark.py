"""``hora.spark``: functions on ranks that are the tasks of a barrier stage."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

import pytest
from cluster_functions import fail, resume, work
from regression import EXAMPLES, needs, run

pytestmark = [
    needs("pyspark"),
    pytest.mark.skipif(shutil.which("java") is None, reason="Java is not installed"),
    pytest.mark.timeout(300),
]


_QUICK = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"  # speeds up the JVM's startup
# Each executor is a separate process, as on a cluster.
SUBMIT = (
    "spark-submit", "--master", "local-cluster[2,1,1024]",
    "--conf", "spark.driver.host=127.0.0.1",
    "--conf", "spark.driver.bindAddress=127.0.0.1",
    "--conf", "spark.ui.enabled=false",
    "--conf", f"spark.driver.defaultJavaOptions={_QUICK}",
    "--conf", f"spark.executor.defaultJavaOptions={_QUICK}",
)  # fmt: skip


def main(folder: str) -> None:
    import hora.spark
    from pyspark.sql import SparkSession

    session = SparkSession.builder.getOrCreate()
    for scale in (1, 10):
        expected = [(rank, 2, [3.0 * scale] * 2) for rank in range(2)]
        assert hora.spark.run(work, [scale]) == expected
    with pytest.raises(Exception, match="no more data"):
        hora.spark.run(fail, num_proc=2)
    (first, *result), other = hora.spark.run(resume, [folder], num_proc=2, retry=True)
    assert 0 < first <= 20
    assert result == [40, 820]
    assert other == (first, *result)
    session.stop()


@pytest.fixture
def submit(monkeypatch):
    """Returns the spark-submit command without the script."""
    import pyspark

    home = Path(pyspark.__file__).parent
    monkeypatch.setenv("SPARK_HOME", str(home))
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    monkeypatch.setenv("PYSPARK_PYTHON", sys.executable)
    monkeypatch.setenv("PYTHONPATH", ":".join([str(Path(__file__).parent), *sys.path]))
    return str(home / "bin" / SUBMIT[0]), *SUBMIT[1:]


def test_run_returns_results_raises_errors_and_retries(tmp_path, submit):
    run(submit, __file__, tmp_path, deadline_s=280)


def test_example(tmp_path, submit):
    pytest.importorskip("sklearn")
    printed = run(submit, str(EXAMPLES / "14_spark.py"), tmp_path, deadline_s=280)
    assert float(re.search(r"2 ranks: ([\d.]+) of new digits", printed)[1]) >= 0.9


if __name__ == "__main__":
    main(sys.argv[1])
