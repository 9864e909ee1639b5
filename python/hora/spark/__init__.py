"""Runs a function on ranks that are Spark tasks: ``hora.spark.run(train, num_proc=4)``."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TextIO

from hora._internal.script_warnings import warn
from hora.errors import UsageError
from hora.launch.options.job_spec import ElasticSpec
from hora.membership.size_options import SizeOptions
from hora.ray_spark.cluster_task import ClusterTask, job_variables
from hora.spark.barrier_job import run_barrier_job
from hora.spark.elastic_job import run_elastic_job
from hora.spark.ordinary_job import run_ordinary_job
from hora.spark.output import OutputWriter

__all__ = ["run", "run_elastic"]

_START_TIMEOUT = "HOROVOD_SPARK_START_TIMEOUT"
_SIZE_OPTIONS = SizeOptions("min_num_proc", "max_num_proc")
_DEFAULT_START_TIMEOUT_S = 600.0  # except in a barrier stage


def run(  # noqa: PLR0917 - Horovod's signature
    fn: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int | None = None,
    start_timeout: float | None = None,
    use_mpi: bool | None = None,
    use_gloo: bool | None = None,
    extra_mpi_args: str | None = None,
    env: Mapping[str, str] | None = None,
    stdout: TextIO | None = None,
    stderr: TextIO | None = None,
    verbose: int = 1,
    nics: str | Iterable[str] | None = None,
    prefix_output_with_timestamp: bool = False,
    executable: str | None = None,
    *,
    retry: bool = False,
) -> list[Any]:
    """Calls the function on each of ``num_proc`` ranks, and returns their results in rank order.

    The ranks are the tasks of one barrier stage, which Spark starts all at once; this also works on
    YARN. With dynamic allocation, they are the tasks of an ordinary stage, and wait for each other.
    Their output goes to the executors' logs, unless ``stdout``, ``stderr`` or
    ``prefix_output_with_timestamp`` is given.

    Args:
        fn: The function, which must call ``hvd.init()``.
        args: Its positional arguments.
        kwargs: Its keyword arguments.
        num_proc: The number of ranks; Spark's default parallelism by default.
        start_timeout: The seconds to wait for Spark to start the tasks. The default is
            ``HOROVOD_SPARK_START_TIMEOUT``, or else 600 with dynamic allocation and no limit
            without it.
        use_mpi: Ignored, because hora needs neither MPI nor Gloo.
        use_gloo: Ignored, like ``use_mpi``.
        extra_mpi_args: Ignored with a warning.
        env: Additional environment variables of the ranks.
        stdout: A stream in the driver that receives the ranks' standard output.
        stderr: A stream in the driver that receives the ranks' standard error.
        verbose: With 2, the ranks log at level ``info``.
        nics: The network interfaces that the ranks may use.
        prefix_output_with_timestamp: Whether each forwarded line starts with the time.
        executable: Ignored with a warning. Set ``PYSPARK_PYTHON`` instead.
        retry: Whether Spark restarts all tasks after a task fails or an executor is lost, up to
            ``spark.stage.maxConsecutiveAttempts`` times. The ranks resume from the checkpoint that
            ``state.keep_in`` has written.
    """
    for name, value in (("extra_mpi_args", extra_mpi_args), ("executable", executable)):
        if value:
            message = f"hora.spark.run ignores {name}: the ranks run in Spark's Python workers"
            warn(message)
    context = _active_context()
    task = ClusterTask.create(fn, args, kwargs or {}, num_proc or context.defaultParallelism)
    variables = _SIZE_OPTIONS.variables() | job_variables(env, nics, None, verbose=verbose)
    output = OutputWriter(stdout, stderr, prefix_output_with_timestamp)
    timeout_s = _start_timeout(start_timeout)
    if _has_dynamic_allocation(context):
        timeout_s = timeout_s or _DEFAULT_START_TIMEOUT_S
        return run_ordinary_job(
            context, task, variables, output, start_timeout_s=timeout_s, retry=retry
        )
    return run_barrier_job(context, task, variables, output, start_timeout_s=timeout_s, retry=retry)


def run_elastic(  # noqa: PLR0917 - Horovod's signature
    fn: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int | None = None,
    min_num_proc: int | None = None,
    max_num_proc: int | None = None,
    start_timeout: float | None = None,
    elastic_timeout: float | None = None,
    reset_limit: int | None = None,
    env: Mapping[str, str] | None = None,
    stdout: TextIO | None = None,
    stderr: TextIO | None = None,
    verbose: int = 1,
    nics: str | Iterable[str] | None = None,
    prefix_output_with_timestamp: bool = False,
    min_np: int | None = None,
    max_np: int | None = None,
) -> list[Any]:
    """Like ``run``, but training inside ``hvd.elastic.run`` survives lost tasks and executors.

    The job starts with at least ``num_proc`` ranks, within ``start_timeout`` (600 s by default),
    and grows to ``max_num_proc`` as resources allow. Lost ranks are replaced. While fewer than
    ``min_num_proc`` ranks are left, they wait for up to ``elastic_timeout`` seconds. Both limits
    default to ``num_proc``; ``min_np`` and ``max_np`` are their older names. The job fails after
    ``reset_limit`` changes of its ranks, or if the function raises an exception.
    """
    context = _active_context()
    size = num_proc or context.defaultParallelism
    min_size, max_size = min_np or min_num_proc or size, max_np or max_num_proc or size
    if not 1 <= min_size <= size <= max_size:
        raise UsageError(
            "run_elastic needs 1 <= min_num_proc <= num_proc <= max_num_proc; "
            f"got {min_size}, {size} and {max_size}"
        )
    return run_elastic_job(
        context,
        ClusterTask.create(fn, args, kwargs or {}, size),
        _SIZE_OPTIONS.variables() | job_variables(env, nics, None, elastic_timeout, verbose),
        OutputWriter(stdout, stderr, prefix_output_with_timestamp),
        start_timeout_s=_start_timeout(start_timeout) or _DEFAULT_START_TIMEOUT_S,
        limits=ElasticSpec(min_size, reset_limit, max_size=max_size, options=_SIZE_OPTIONS),
    )


def _active_context() -> Any:
    from pyspark import SparkContext

    if SparkContext._active_spark_context is None:
        raise UsageError("hora.spark needs a session. Call SparkSession.builder.getOrCreate()")
    return SparkContext._active_spark_context


def _has_dynamic_allocation(context: Any) -> bool:
    setting: str = context.getConf().get("spark.dynamicAllocation.enabled", "false")
    return setting.strip().lower() == "true"


def _start_timeout(argument: float | None) -> float | None:
    text = os.environ.get(_START_TIMEOUT)
    try:
        return argument or (float(text) if text else None)
    except ValueError:
        raise UsageError(f"{_START_TIMEOUT}={text!r} is not a number of seconds") from None
