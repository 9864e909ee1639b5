"""An elastic job, in which each rank is a Spark job with one task.

The driver calls the methods of the task's ``ElasticRank`` over a ``Link``. The result of the
function returns through Spark.
"""

from __future__ import annotations

import itertools
import logging
import os
import pickle
import threading
import traceback
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any

from hora._internal import pickling
from hora.errors import HoraError
from hora.launch.options.job_spec import ElasticSpec
from hora.ray_spark.cluster_task import ClusterTask, job_environment
from hora.ray_spark.elastic_driver import ElasticDriver, WorkerLostError
from hora.ray_spark.elastic_rank import ElasticRank
from hora.spark.background_job import BackgroundJob
from hora.spark.barrier_job import start_timeout_error
from hora.spark.driver_link import Link, LinkServer
from hora.spark.output import OutputWriter, forward_output


def run_elastic_job(
    context: Any,
    task: ClusterTask,
    variables: Mapping[str, str],
    output: OutputWriter,
    *,
    start_timeout_s: float,
    limits: ElasticSpec,
) -> list[Any]:
    """Waits for ``task.size`` tasks, and returns the last generation's results in rank order."""
    handles: list[_TaskHandle] = []

    def start_worker(key: str, _host: str | None) -> _TaskHandle:
        run = partial(
            _run_task, task, variables, key, server.address, len(handles), output.is_enabled
        )
        handles.append(handle := _TaskHandle(output))
        handle.start(context.parallelize([0], 1).mapPartitions(run))
        return handle

    def serve(link: Link) -> None:
        if hello := link.receive():
            handles[hello[0]].serve(link)

    wanted = {None: limits.max_size or task.size}
    driver = ElasticDriver(start_worker, lambda: wanted, limits, logging.getLogger("hora.spark"))
    with closing(LinkServer(context, task.key, serve)) as server:
        try:
            if not driver.await_workers(task.size, start_timeout_s):
                raise start_timeout_error(task.size, start_timeout_s)
            return driver.run(task, extra_workers_timeout_s=0)
        finally:
            driver.shutdown()


class RemoteTraceback(Exception):
    """The traceback of an exception in a task."""


class _TaskHandle:
    """A ``RemoteWorker`` that is a Spark task. Thread-safe."""

    def __init__(self, output: OutputWriter) -> None:
        self._output = output
        self._link: Future[Link] = Future()
        self._result: Future[Any] = Future()
        self._lock = threading.Lock()
        self._requests: dict[int, Future[Any]] = {}  # unanswered, by number
        self._numbers = itertools.count()
        self._loss: WorkerLostError | None = None

    def start(self, rdd: Any) -> None:
        self._job = BackgroundJob(rdd)
        self._job.result.add_done_callback(self._on_job_finished)

    def invoke(self, method: str, *args: Any) -> Future[Any]:
        future: Future[Any] = Future()
        with self._lock:
            if self._loss:
                future.set_exception(self._loss)
                return future
            number = next(self._numbers)
            self._requests[number] = future
        self._link.add_done_callback(lambda link: link.result().send(number, method, args))
        return future

    def call(self, task: ClusterTask, variables: Mapping[str, str]) -> Future[Any]:
        self.invoke("call", variables)  # the Spark job already contains the task
        return self._result

    def kill(self) -> None:
        self._fail("the driver has killed its task")
        self._job.cancel()
        if self._link.done():
            self._link.result().close()

    def serve(self, link: Link) -> None:
        """Handles the task's messages until it finishes or is lost."""
        if self._loss:
            return
        self._link.set_result(link)
        while message := link.receive():
            kind, *values = message
            if kind == "finished":
                return
            if kind == "output":
                self._output.write(*values)
                continue
            number, value = values
            with self._lock:
                future = self._requests.pop(number, None)
            if future and kind == "error":
                future.set_exception(HoraError(value))
            elif future:
                future.set_result(value)
        self._fail("the connection to its task was closed")
        self._job.cancel()

    def _on_job_finished(self, job: Future[list[Any]]) -> None:
        if job.exception() or not job.result():
            self._fail(f"its Spark job has failed: {job.exception() or 'the task was retried'}")
            return
        ((result, error, trace),) = job.result()
        with suppress(InvalidStateError):  # the driver has killed the task meanwhile
            if trace:
                error.__cause__ = RemoteTraceback(f"\n{trace}")
                self._result.set_exception(error)
            else:
                self._result.set_result(result)
        self._fail("its task has finished")

    def _fail(self, reason: str) -> None:
        with self._lock:
            self._loss = self._loss or WorkerLostError(reason)
            futures, self._requests = [*self._requests.values(), self._result], {}
        for future in futures:
            with suppress(InvalidStateError):
                future.set_exception(self._loss)


def _run_task(  # noqa: PLR0917 - bound by partial
    task: ClusterTask,
    variables: Mapping[str, str],
    key: str,
    driver: tuple[str, int],
    index: int,
    forwards_output: bool,
    _partition: Iterator[int],
) -> Iterator[tuple[Any, BaseException | None, str]]:
    """Runs one rank. Yields its result, or its exception and traceback."""
    from pyspark import TaskContext

    if TaskContext.get().attemptNumber():  # the driver replaces a lost task itself
        return
    outcome: tuple[Any, BaseException | None, str]
    with closing(Link.connect(driver, task.key)) as link, job_environment(variables):
        rank = ElasticRank(key, link.local_address)
        start: Future[dict[str, str]] = Future()  # the variables of the rank
        finished = threading.Event()
        server = threading.Thread(target=_serve, args=[link, rank, start, finished], daemon=True)
        server.start()
        link.send(index)
        slot = int(start.result()["RANK"])
        with forward_output(link, slot) if forwards_output else nullcontext():
            try:
                outcome = rank.call(task, start.result()), None, ""
            except Exception as error:
                outcome = None, _picklable(error), traceback.format_exc()
        finished.set()
        link.send("finished")
        server.join()  # the driver closes the link once it has written the output
        rank.close()
    yield outcome


def _serve(
    link: Link, rank: ElasticRank, start: Future[dict[str, str]], finished: threading.Event
) -> None:
    """Answers the driver's requests. Ends the process if the driver closes the link early."""

    def answer(number: int, method: str, args: list[Any]) -> None:
        try:
            link.send("result", number, getattr(rank, method)(*args))
        except (HoraError, OSError) as error:
            link.send("error", number, str(error))

    receiver = ThreadPoolExecutor(1)  # ``receive`` blocks until the rank sends a message
    while request := link.receive():
        _, method, args = request
        if method == "call":
            start.set_result(args[0])
        elif method == "receive":
            receiver.submit(answer, *request)
        else:
            answer(*request)
    receiver.shutdown(wait=False)
    if not finished.is_set():
        os._exit(1)


def _picklable(error: Exception) -> Exception:
    try:
        return pickle.loads(pickling.dumps(error))  # type: ignore[no-any-return]
    except Exception:
        return HoraError(f"{type(error).__name__}: {error}")
