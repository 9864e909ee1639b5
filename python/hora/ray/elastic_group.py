"""The actors of an elastic Ray job. They have no placement group."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from typing import Any

import ray

from hora.launch.options.job_spec import ElasticSpec
from hora.ray.job_spec import ActorSpec
from hora.ray.resources import logger, wait_for_resources
from hora.ray_spark.cluster_task import ClusterTask
from hora.ray_spark.elastic_driver import ElasticDriver, WorkerLostError
from hora.ray_spark.elastic_rank import ElasticRank

_CONCURRENCY_GROUPS = {"receive": 1, "send": 1}  # threads in addition to the one for ``call``
_NODE_SHARE = 0.001  # the amount of a node's resource that pins an actor to that node


class _ElasticActor(ElasticRank):
    def __init__(self, key: str, spec: ActorSpec) -> None:
        os.environ.update(spec.env)
        if spec.sees_node_gpus:
            node_id = ray.get_runtime_context().get_node_id()
            (node,) = (node for node in ray.nodes() if node["NodeID"] == node_id)
            gpus = range(int(node["Resources"]["GPU"]))
            os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, gpus))
        super().__init__(key, ray.util.get_node_ip_address())


class _ActorHandle:
    """A ``RemoteWorker`` that is a Ray actor."""

    def __init__(self, spec: ActorSpec, key: str, host: str | None) -> None:
        actor_class = ray.remote(
            num_cpus=spec.cpus,
            num_gpus=spec.gpus,
            runtime_env=spec.runtime_env,
            concurrency_groups=_CONCURRENCY_GROUPS,
            resources={f"node:{host}": _NODE_SHARE} if host else {},
            scheduling_strategy="SPREAD" if spec.strategy == "SPREAD" else "DEFAULT",
        )(_ElasticActor)
        self._actor = actor_class.remote(key, spec)

    def invoke(self, method: str, *args: Any) -> Future[Any]:
        group = "receive" if method == "receive" else "send"
        return _future_of(
            getattr(self._actor, method).options(concurrency_group=group).remote(*args)
        )

    def call(self, task: ClusterTask, variables: Mapping[str, str]) -> Future[Any]:
        return _future_of(self._actor.call.remote(task, variables))

    def kill(self) -> None:
        if ray.is_initialized():  # otherwise ray.kill would start a new cluster
            ray.kill(self._actor)


def _future_of(ref: Any) -> Future[Any]:
    """Returns a future for an ObjectRef, which raises ``WorkerLostError`` if the actor dies."""
    future: Future[Any] = Future()

    def complete(source: Future[Any]) -> None:
        error = source.exception()
        if error is None:
            future.set_result(source.result())
        elif isinstance(error, ray.exceptions.RayActorError):
            future.set_exception(WorkerLostError(str(error)))
        else:
            future.set_exception(error)

    ref.future().add_done_callback(complete)
    return future


class ElasticGroup:
    """Owns the actors of an elastic job. ``discover`` returns the number of actors by host."""

    def __init__(self, limits: ElasticSpec, discover: Callable[[], Mapping[Any, int]]) -> None:
        self._limits = limits
        self._discover = discover
        self._driver: ElasticDriver | None = None

    def start(self, spec: ActorSpec, make_executable: Callable[[], Any] | None) -> None:
        """Blocks until Ray has scheduled the minimum number of actors."""
        self._make_executable = make_executable or (lambda: None)
        self._driver = ElasticDriver(
            partial(_ActorHandle, spec), self._discover, self._limits, logger
        )
        minimum = self._limits.min_size
        wait_for_resources(partial(self._driver.await_workers, minimum), minimum, spec)

    def execute(self, function: Callable[[Any], Any]) -> list[Any]:
        """Calls the function with a new executable on every rank, including late joiners."""
        assert self._driver
        make_executable = self._make_executable
        size = self._limits.max_size or 1
        return self._driver.run(
            ClusterTask.create(lambda: function(make_executable()), (), {}, size)
        )

    def kill_actors(self) -> None:
        """Kills the actors."""
        if self._driver:
            self._driver.shutdown()

    def forget_actors(self) -> None:
        """Drops the handles of the actors. Does not call Ray."""
        self._driver = None
