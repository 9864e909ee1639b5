"""A job of fixed size in an ordinary stage, because dynamic allocation excludes barrier stages.

The tasks wait for each other at the driver, which cancels all of them if one fails.
"""

from __future__ import annotations

import logging
import threading
import traceback
from collections.abc import Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any

from hora.errors import HoraError, PeerFailedError
from hora.ray_spark.cluster_task import ClusterTask, assign_ranks_by_host, job_environment
from hora.spark.background_job import BackgroundJob
from hora.spark.barrier_job import call_as_rank, in_rank_order, start_timeout_error
from hora.spark.driver_link import Link, LinkServer
from hora.spark.output import OutputWriter, forward_output

_MAX_TRACEBACK_CHARACTERS = 64 << 10  # within the size limit of a message


def run_ordinary_job(
    context: Any,
    task: ClusterTask,
    variables: Mapping[str, str],
    output: OutputWriter,
    *,
    start_timeout_s: float,
    retry: bool,
) -> list[Any]:
    """Returns the results in rank order. Raises ``PeerFailedError`` if a task fails or is lost."""

    def attempt() -> list[Any]:
        stage = _Stage(task.size, output)
        with closing(LinkServer(context, task.key, stage.serve)) as server:
            run_rank = partial(_run_rank, task, variables, server.address, output.is_enabled)
            indices = context.parallelize(range(task.size), task.size)
            job = BackgroundJob(indices.mapPartitions(run_rank))
            ends: list[Future[Any]] = [stage.failure, job.result]
            try:
                if not wait([stage.started, *ends], start_timeout_s, FIRST_COMPLETED).done:
                    raise start_timeout_error(task.size, start_timeout_s)
                wait(ends, return_when=FIRST_COMPLETED)
                if stage.failure.done():
                    raise PeerFailedError(f"hora.spark.run: {stage.failure.result()}")
                return in_rank_order(job.result.result())
            finally:
                job.cancel()

    attempts = int(context.getConf().get("spark.stage.maxConsecutiveAttempts", "4")) if retry else 1
    for _ in range(attempts - 1):
        try:
            return attempt()
        except PeerFailedError as error:
            logging.getLogger("hora.spark").warning("restarting all tasks: %s", error)
    return attempt()


class _Stage:
    """Serves the tasks of one attempt in the driver, each on its own thread. Thread-safe."""

    def __init__(self, size: int, output: OutputWriter) -> None:
        self.started: Future[None] = Future()  # all tasks have connected
        self.failure: Future[str] = Future()  # describes the first failure
        self._size = size
        self._output = output
        self._lock = threading.Lock()
        self._links: dict[int, Link] = {}  # by partition
        self._has_ended = [threading.Event() for _ in range(size)]
        self._values: dict[int, str] = {}  # of the allgather in progress

    def serve(self, link: Link) -> None:
        """Handles the messages of a task until it finishes or fails."""
        if not (hello := link.receive()):
            return
        index, host = hello
        with self._lock:
            is_first = self._links.setdefault(index, link) is link
        if not is_first:
            # A rank cannot run twice. Speculative copies that failed at once would abort the stage.
            self._has_ended[index].wait()
            return
        try:
            self._handle_messages(index, host, link)
        finally:
            self._has_ended[index].set()

    def _handle_messages(self, index: int, host: str, link: Link) -> None:
        while message := link.receive():
            kind, *values = message
            if kind == "finished":
                return
            if kind == "allgather":
                self._allgather(index, *values)
            elif kind == "output":
                self._output.write(*values)
            else:
                self._fail(*values)
                return
        self._fail(f"task {index} on {host} was lost. The log of its executor has the cause")

    def _allgather(self, index: int, value: str) -> None:
        with self._lock:
            self._values[index] = value
            if len(self._values) < self._size:
                return
            values = [self._values.pop(each) for each in range(self._size)]
            if not self.started.done():
                self.started.set_result(None)
            for link in self._links.values():
                link.send(*values)

    def _fail(self, description: str) -> None:
        with suppress(InvalidStateError):
            self.failure.set_result(description)


def _run_rank(
    task: ClusterTask,
    variables: Mapping[str, str],
    driver: tuple[str, int],
    forwards_output: bool,
    partition: Iterator[int],
) -> Iterator[tuple[int, Any]]:
    (index,) = partition
    with closing(Link.connect(driver, task.key)) as link, job_environment(variables):
        link.send(index, link.local_address)
        hosts = _allgather(link, link.local_address)
        rank = assign_ranks_by_host(hosts)[index]
        try:
            with forward_output(link, rank) if forwards_output else nullcontext():
                result = call_as_rank(task, rank, hosts, partial(_allgather, link))
        except Exception:
            trace = traceback.format_exc()[-_MAX_TRACEBACK_CHARACTERS:]
            link.send("failed", f"rank {rank} on {hosts[index]} has failed:\n{trace}")
            link.receive()
            raise
        link.send("finished")
        link.receive()  # the driver closes the link once it has written the output
    yield rank, result


def _allgather(link: Link, value: str) -> list[str]:
    """Returns the value of each task. Blocks until all have sent one, or the job is cancelled."""
    link.send("allgather", value)
    if (values := link.receive()) is None:
        raise HoraError(
            "hora.spark.run: Spark has repeated one task, or the driver has exited. The "
            "executors' logs have the first error, such as a result that cannot be pickled"
        )
    return values
