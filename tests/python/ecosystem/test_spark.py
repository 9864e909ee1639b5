"""``hora.spark``: functions on ranks that are Spark tasks."""

from __future__ import annotations

import io
import re
import sys
from functools import partial
from pathlib import Path

import pytest
from cluster_functions import (
    check_folds,
    die,
    fail,
    hash_label,
    report,
    resume,
    sum_over_gloo,
    survive_killed_rank,
    survive_preemption,
    work,
)
from regression import EXAMPLES, loses_a_task, run

pytestmark = [pytest.mark.full, pytest.mark.timeout(300)]
_DYNAMIC_ALLOCATION = (
    "--conf",
    "spark.dynamicAllocation.enabled=true",
    "--conf",
    "spark.dynamicAllocation.shuffleTracking.enabled=true",
)


def main(folder: str) -> None:
    import hora.spark
    from pyspark.sql import SparkSession

    session = SparkSession.builder.getOrCreate()
    for scale in (1, 10):
        expected = [(rank, 2, [3.0 * scale] * 2) for rank in range(2)]
        assert hora.spark.run(work, [scale]) == expected
    with pytest.raises(Exception, match="no more data"):
        hora.spark.run(fail, num_proc=2)
    with pytest.raises(Exception, match=r"task 1 on \S+ was lost|worker exited unexpectedly"):
        hora.spark.run(die, num_proc=2)
    (first, *result), other = hora.spark.run(resume, [folder], num_proc=2, retry=True)
    assert 0 < first <= 20
    assert result == [40, 820]
    assert other == (first, *result)
    check_horovod_arguments()
    check_elastic(folder)
    session.stop()


def check_horovod_arguments() -> None:
    import hora.spark

    for run_function in (hora.spark.run, hora.spark.run_elastic):
        out = io.StringIO()
        err = io.StringIO()
        values = run_function(
            report,
            args=["FLAVOR"],
            env={"FLAVOR": "7"},
            stdout=out,
            stderr=err,
            nics={"lo"},
            prefix_output_with_timestamp=True,
            start_timeout=120,
        )
        assert values == ["7", "7"]
        for rank in range(2):
            assert re.search(rf"^[\d-]+ [\d:]+ \[{rank}\] café {rank}$", out.getvalue(), re.M)
            assert f"[{rank}] warning {rank}\n" in err.getvalue()
        assert "warning" not in out.getvalue()
    assert hora.spark.run(report, ["FLAVOR"], use_gloo=True) == [None, None]  # reuses the workers


def check_elastic(folder: str) -> None:
    import hora.spark

    first, second = hora.spark.run_elastic(survive_killed_rank, [folder, 2], min_num_proc=1)
    assert (first[0], second[0], second[1:]) == (0, 1, first[1:])
    _, done, total, sizes = first
    assert total == done * (done + 1) // 2
    assert sizes[0] == sizes[-1] == 2
    assert len(list(Path(folder).glob("killed *"))) == 1
    assert hora.spark.run_elastic(survive_preemption, [folder]) == [2, 2]
    with pytest.raises(ValueError, match="no more data") as raised:
        hora.spark.run_elastic(fail)
    assert "in fail" in str(raised.value.__cause__)
    for run_function in (hora.spark.run_elastic, hora.spark.run):
        with pytest.raises(TimeoutError, match="did not start 3 tasks within 1 s"):
            run_function(work, [1], num_proc=3, start_timeout=1)


def check_stages(folder: str) -> None:
    import hora.spark
    from pyspark.sql import SparkSession

    with SparkSession.builder.getOrCreate():
        check_folds(partial(hora.spark.run_elastic, stderr=(err := io.StringIO())), folder)
    assert "set min_num_proc to the full size" in err.getvalue()


def check_replaced_gloo(_folder: str) -> None:
    import hora.spark
    from pyspark.sql import SparkSession

    with SparkSession.builder.config("spark.executorEnv.HORA_REPLACE_GLOO", "1").getOrCreate():
        assert hora.spark.run(sum_over_gloo, num_proc=2) == [(3, True)] * 2
        assert hora.spark.run(work, [1], num_proc=2) == [(rank, 2, [3, 3]) for rank in range(2)]
        assert len(set(hora.spark.run(hash_label, num_proc=2))) == 1  # Spark sets the hash seed


@pytest.mark.basic
@pytest.mark.parametrize("options", [(), _DYNAMIC_ALLOCATION], ids=["static", "dynamic"])
def test_executor_variable_replaces_gloo(tmp_path, spark_submit, options):
    run((*spark_submit, *options), __file__, tmp_path, "gloo", deadline_s=280)


@pytest.mark.parametrize("options", [(), _DYNAMIC_ALLOCATION], ids=["static", "dynamic"])
@loses_a_task
def test_run_and_run_elastic(tmp_path, spark_submit, options):
    run((*spark_submit, *options), __file__, tmp_path, "main", deadline_s=280)


@loses_a_task
def test_stages_recover_in_consecutive_jobs(tmp_path, spark_submit):
    run(spark_submit, __file__, tmp_path, "stages", deadline_s=280)


def test_example(tmp_path, spark_submit):
    pytest.importorskip("sklearn")
    printed = run(spark_submit, str(EXAMPLES / "14_spark.py"), tmp_path, deadline_s=280)
    assert float(re.search(r"2 ranks: ([\d.]+) of new digits", printed)[1]) >= 0.9


if __name__ == "__main__":
    {"main": main, "stages": check_stages, "gloo": check_replaced_gloo}[sys.argv[2]](sys.argv[1])
