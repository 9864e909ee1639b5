"""The actors of a Ray job of fixed size, in a placement group."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import ray
from ray.util.placement_group import (
    get_current_placement_group,
    placement_group,
    remove_placement_group,
)
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from hora.membership.launcher_protocol import new_job_key
from hora.membership.root_cause import classify_error, root_cause
from hora.ray.job_spec import ActorSpec
from hora.ray.resources import wait_for_resources
from hora.ray_spark.cluster_task import (
    RendezvousHost,
    assign_ranks_by_host,
    call_or_abort,
    rank_session,
)

# How long shutdown waits for the actors to end their session. A busy actor cannot end it.
_END_TIMEOUT_S = 5


class _RankActor:
    """An actor that runs one rank. ``hora.init()`` works between ``begin`` and ``end``."""

    def __init__(self, env: Mapping[str, str]) -> None:
        os.environ.update(env)
        self._rendezvous: RendezvousHost | None = None
        self._session = contextlib.ExitStack()
        self._executable: Any = None

    def describe(self) -> tuple[str, list[str]]:
        """Returns the address of the actor's node, and the actor's GPUs."""
        return str(ray.util.get_node_ip_address()), [str(gpu) for gpu in ray.get_gpu_ids()]

    def open_rendezvous(self, key: str, hosts: Sequence[str]) -> Mapping[str, str]:
        """Hosts the rendezvous of the next session. Returns the variables for the ranks."""
        if self._rendezvous:
            self._rendezvous.close()
        self._rendezvous = RendezvousHost(key, hosts)
        return self._rendezvous.variables

    def begin(self, key: str, rank: int, variables: Mapping[str, str]) -> None:
        """Begins a session as ``rank``."""
        self._session.enter_context(rank_session(key, rank, variables))

    def end(self) -> None:
        """Shuts hora down and restores the environment."""
        self._session.close()

    def call(self, function: Callable[[Any], Any], becomes_executable: bool) -> Any:
        """Calls the function with the executable. Returns or stores the result."""
        result = call_or_abort(function, self._executable)
        if not becomes_executable:
            return result
        self._executable = result
        return None


class FixedGroup:
    """Owns ``size`` actors, of which ``per_bundle`` share a bundle of the placement group.

    If ``keeps_session``, hora stays initialized from one call to the next, until a call fails.
    """

    def __init__(self, size: int, per_bundle: int = 1, inherits_placement: bool = False) -> None:
        self.keeps_session = False
        self._size = size
        self._per_bundle = per_bundle
        self._inherits_placement = inherits_placement
        self._own_placement: Any = None
        self._actors: list[Any] = []  # in rank order
        self._in_session = False

    def start(self, spec: ActorSpec, make_executable: Callable[[], Any] | None) -> None:
        """Blocks until Ray has scheduled all actors and each has made its executable."""
        inherited = get_current_placement_group() if self._inherits_placement else None
        if inherited is None:
            bundle = {name: amount * self._per_bundle for name, amount in spec.resources.items()}
            bundles = [bundle] * (self._size // self._per_bundle)
            self._own_placement = placement_group(bundles, strategy=spec.strategy)
        actor_class = ray.remote(
            num_cpus=spec.cpus, num_gpus=spec.gpus, runtime_env=spec.runtime_env
        )(_RankActor)
        for index in range(self._size):
            strategy = PlacementGroupSchedulingStrategy(
                inherited or self._own_placement, -1 if inherited else index // self._per_bundle
            )
            self._actors.append(actor_class.options(scheduling_strategy=strategy).remote(spec.env))
        refs = [actor.describe.remote() for actor in self._actors]
        awaited = refs if inherited else [self._own_placement.ready()]
        wait_for_resources(
            lambda timeout: not ray.wait(awaited, num_returns=len(awaited), timeout=timeout)[1],
            self._size,
            spec,
        )
        descriptions = ray.get(refs)
        ranks = assign_ranks_by_host([host for host, _ in descriptions])
        order = [ranks.index(rank) for rank in range(self._size)]
        self._actors = [self._actors[index] for index in order]
        self._hosts = [descriptions[index][0] for index in order]
        self._node_gpus: dict[str, list[str]] = {}
        for host, gpus in (descriptions[index] for index in order if spec.sees_node_gpus):
            self._node_gpus[host] = list(dict.fromkeys([*self._node_gpus.get(host, ()), *gpus]))
        if make_executable:
            self.keeps_session = True
            self._gather(self.submit(lambda _: make_executable(), becomes_executable=True))

    def execute(self, function: Callable[[Any], Any], count: int | None = None) -> list[Any]:
        """Returns the results of the first ``count`` ranks or of all, or raises the root cause."""
        return self._gather(self.submit(function, count))

    def submit(
        self,
        function: Callable[[Any], Any],
        count: int | None = None,
        becomes_executable: bool = False,
    ) -> list[Any]:
        """Starts the function on the first ``count`` ranks or on all. Returns the ObjectRefs."""
        self._begin_session()
        return [actor.call.remote(function, becomes_executable) for actor in self._actors[:count]]

    def kill_actors(self) -> None:
        """Ends the session of the idle actors, and kills all actors."""
        if self._in_session:  # an actor that is killed in a session can print a traceback
            endings = self._end_session()
            ray.wait(endings, num_returns=len(endings), timeout=_END_TIMEOUT_S)
        for actor in self._actors:
            ray.kill(actor)
        if self._own_placement is not None:
            remove_placement_group(self._own_placement)

    def forget_actors(self) -> None:
        """Drops the handles of the actors. Does not call Ray."""
        self._actors = []
        self._in_session = False
        self._own_placement = None

    def _begin_session(self) -> None:
        if self._in_session:
            return
        key = new_job_key()
        variables = ray.get(self._actors[0].open_rendezvous.remote(key, self._hosts))
        for rank, (actor, host) in enumerate(zip(self._actors, self._hosts, strict=True)):
            gpus = self._node_gpus.get(host)
            visible = {"CUDA_VISIBLE_DEVICES": ",".join(gpus)} if gpus else {}
            actor.begin.remote(key, rank, {**variables, **visible})
        self._in_session = True

    def _end_session(self) -> list[Any]:
        self._in_session = False
        return [actor.end.remote() for actor in self._actors]

    def _gather(self, refs: Sequence[Any]) -> list[Any]:
        # Each actor ends its session right after its call, so that no peer waits for it.
        endings = [] if self.keeps_session else self._end_session()
        results = []
        failures = {}
        for rank, ref in enumerate(refs):
            try:
                results.append(ray.get(ref))
            except ray.exceptions.RayError as error:
                failures[error] = classify_error(error, rank)
        if failures and not endings:
            endings = self._end_session()
        if endings:
            ray.wait(endings, num_returns=len(endings))
        if failures:
            raise root_cause(failures)
        return results
