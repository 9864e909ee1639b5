"""A function on ranks that Spark starts, also on YARN: ``hora.spark.run(train, num_proc=4)``."""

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

    The ranks are the tasks of one barrier stage: Spark starts all of them at once, or none. The
    default is as many as Spark runs in parallel. In the function, ``hvd.init()`` joins the others.

    With ``retry``, Spark starts all tasks anew when one has failed or its executor is lost, up to
    ``spark.stage.maxConsecutiveAttempts`` times. What a state has left with ``keep_in`` is where
    they go on.
    """
    from pyspark import BarrierTaskContext, SparkContext

    context = SparkContext._active_spark_context
    if context is None:
        raise UsageError("hora.spark.run needs a session: SparkSession.builder.getOrCreate()")
    size = num_proc or context.defaultParallelism
    call = ClusterTask.of(fn, args, kwargs or {}, size)

    def task(_: Iterator[int]) -> Iterator[tuple[int, Any]]:
        here = BarrierTaskContext.get()
        place = here.partitionId()
        hosts = [info.address.rpartition(":")[0] for info in here.getTaskInfos()]
        rank = assign_ranks_by_host(hosts)[place]
        with closing(RendezvousHost(call.key, hosts)) if rank == 0 else nullcontext() as meeting:
            told = here.allGather(json.dumps(meeting.variables) if meeting else "")
            yield rank, call.as_rank(rank, json.loads("".join(told)))

    stage = context.parallelize(range(size), size).barrier().mapPartitions(task)
    if retry:  # which Spark does with every stage of a job but the last one
        stage = stage.partitionBy(1)
    found = stage.collect()
    return [result for _, result in sorted(found, key=lambda one: one[0])]
