"""Runs a function on ranks that are Spark tasks: ``hora.spark.run(train, num_proc=4)``."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, nullcontext
from typing import Any

from hora.errors import UsageError
from hora.integrations.cluster_task import ClusterTask, RendezvousHost, assign_ranks_by_host

__all__ = ["run"]


def run(
    fn: Callable[..., Any],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    num_proc: int | None = None,
    *,
    retry: bool = False,
) -> list[Any]:
    """Calls the function on each of ``num_proc`` ranks, and returns their results in rank order.

    The ranks are the tasks of one barrier stage, which Spark starts all at once; this also works on
    YARN. ``num_proc`` defaults to Spark's default parallelism. The function must call
    ``hvd.init()``.

    With ``retry``, Spark restarts all tasks after a task fails or an executor is lost, up to
    ``spark.stage.maxConsecutiveAttempts`` times. The ranks resume from the checkpoint that
    ``state.keep_in`` has written.
    """
    from pyspark import BarrierTaskContext, SparkContext

    context = SparkContext._active_spark_context
    if context is None:
        raise UsageError("hora.spark.run needs a session: SparkSession.builder.getOrCreate()")
    size = num_proc or context.defaultParallelism
    task = ClusterTask.create(fn, args, kwargs or {}, size)

    def run_partition(_: Iterator[int]) -> Iterator[tuple[int, Any]]:
        barrier = BarrierTaskContext.get()
        hosts = [info.address.rpartition(":")[0] for info in barrier.getTaskInfos()]
        rank = assign_ranks_by_host(hosts)[barrier.partitionId()]
        with closing(RendezvousHost(task.key, hosts)) if rank == 0 else nullcontext() as rendezvous:
            gathered = barrier.allGather(json.dumps(rendezvous.variables) if rendezvous else "")
            yield rank, task.run_as_rank(rank, json.loads("".join(gathered)))

    stage = context.parallelize(range(size), size).barrier().mapPartitions(run_partition)
    if retry:  # Spark retries every barrier stage of a job except the last one
        stage = stage.partitionBy(1)
    return [result for _, result in sorted(stage.collect(), key=lambda pair: pair[0])]
