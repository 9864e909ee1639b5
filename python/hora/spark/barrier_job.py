"""A job of fixed size, whose ranks are the tasks of one barrier stage."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any

from hora.errors import WaitTimeoutError
from hora.ray_spark.cluster_task import (
    ClusterTask,
    RendezvousHost,
    assign_ranks_by_host,
    job_environment,
)
from hora.spark.background_job import BackgroundJob
from hora.spark.driver_link import Link, LinkServer
from hora.spark.output import OutputWriter, forward_output


def run_barrier_job(
    context: Any,
    task: ClusterTask,
    variables: Mapping[str, str],
    output: OutputWriter,
    *,
    start_timeout_s: float | None,
    retry: bool,
) -> list[Any]:
    """Returns the results in rank order. Tasks connect to the driver only if an option needs it."""

    def stage(driver: tuple[str, int] | None) -> Any:
        run_rank = partial(_run_rank, task, variables, driver, output.is_enabled)
        ranks = context.parallelize(range(task.size), task.size).barrier().mapPartitions(run_rank)
        # Spark retries every barrier stage of a job except the last one.
        return ranks.partitionBy(1) if retry else ranks

    if not output.is_enabled and start_timeout_s is None:
        return in_rank_order(stage(None).collect())
    started: Future[Any] = Future()

    def serve(link: Link) -> None:
        with suppress(InvalidStateError):
            started.set_result(None)
        while (message := link.receive()) and message[0] == "output":
            output.write(*message[1:])

    with closing(LinkServer(context, task.key, serve)) as server:
        job = BackgroundJob(stage(server.address))
        try:
            if not wait([started, job.result], start_timeout_s, FIRST_COMPLETED).done:
                raise start_timeout_error(task.size, start_timeout_s)
            return in_rank_order(job.result.result())
        finally:
            job.cancel()


def start_timeout_error(size: int, timeout_s: float | None) -> WaitTimeoutError:
    """Returns the error for a job whose tasks did not start."""
    return WaitTimeoutError(
        f"Spark did not start {size} tasks within {timeout_s:g} s. Check that the cluster can run "
        "that many tasks at once, or increase start_timeout."
    )


def in_rank_order(results: list[tuple[int, Any]]) -> list[Any]:
    """Returns the values of pairs of a rank and its result."""
    return [result for _, result in sorted(results, key=lambda pair: pair[0])]


def _run_rank(
    task: ClusterTask,
    variables: Mapping[str, str],
    driver: tuple[str, int] | None,
    forwards_output: bool,
    _partition: Iterator[int],
) -> Iterator[tuple[int, Any]]:
    from pyspark import BarrierTaskContext

    barrier = BarrierTaskContext.get()
    hosts = [info.address.rpartition(":")[0] for info in barrier.getTaskInfos()]
    rank = assign_ranks_by_host(hosts)[barrier.partitionId()]
    with ExitStack() as stack:
        stack.enter_context(job_environment(variables))
        if driver:
            link = stack.enter_context(closing(Link.connect(driver, task.key)))
            stack.callback(
                link.receive
            )  # the driver closes the link once it has written the output
            stack.callback(link.send, "finished")
            if forwards_output:
                stack.enter_context(forward_output(link, rank))
        result = call_as_rank(task, rank, hosts, barrier.allGather)
    yield rank, result


def call_as_rank(
    task: ClusterTask, rank: int, hosts: Sequence[str], allgather: Callable[[str], list[str]]
) -> Any:
    """Shares the rendezvous endpoint of rank 0 among the tasks, and calls the function."""
    with ExitStack() as stack:
        endpoint = ""
        if rank == 0:
            rendezvous = stack.enter_context(closing(RendezvousHost(task.key, hosts)))
            endpoint = json.dumps(rendezvous.variables)
        return task.run_as_rank(rank, json.loads("".join(allgather(endpoint))))
