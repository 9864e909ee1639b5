"""Elastic jobs whose ranks are Ray actors.

The driver runs horarun's ``ElasticController``, and each actor relays the launcher protocol to its
rank over a socket pair. ``hvd.elastic.run`` therefore continues in the surviving processes.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import ray

from hora.errors import HoraError
from hora.integrations.cluster_task import ClusterTask
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.generations import Generation
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.peer_failure_notifier import PeerFailureNotifier
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import RendezvousEndpoint, new_job_id, new_job_key
from hora.membership.launchers.horarun import LAUNCHER
from hora.membership.launchers.horarun import VARIABLE as CHANNEL
from hora.membership.root_cause import classify_error, root_cause
from hora.membership.store import StoreHost, endpoint
from hora.membership.topology import HostLayout, RankTopology
from hora.ray.resources import wait_for_resources

_EXTRA_ACTORS_TIMEOUT_S = 30.0  # the wait for more actors once the minimum has started
_ELASTIC_TIMEOUT_S = "600"
_ROOT_CAUSE_TIMEOUT_S = 5.0
_CONCURRENCY_GROUPS = {"receive": 1, "send": 1}  # threads in addition to the one for ``call``
_logger = logging.getLogger("hora.ray")


class _ElasticActor:
    """An actor that runs one rank and relays its messages from other threads."""

    _store: StoreHost | None = None

    def open_channel(self) -> str:
        """Creates the socket pair for the next call. Returns the address of the actor's node."""
        self._channel, rank_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._fd = rank_end.detach()  # hora.init() takes ownership
        self.assign(RendezvousEndpoint.for_late_join(), HostLayout((1,)).place(0))
        return str(ray.util.get_node_ip_address())

    def call(self, task: ClusterTask, slot: int) -> Any:
        """Runs the task's function and returns its result."""
        variables = {
            CHANNEL: str(self._fd), LAUNCHER: "horarun", ELASTIC_TIMEOUT: _ELASTIC_TIMEOUT_S,
            "RANK": str(slot), "WORLD_SIZE": str(task.size),
        }  # fmt: skip
        try:
            return task.run_with_env(variables)
        finally:
            self._channel.shutdown(socket.SHUT_RDWR)

    def receive(self) -> protocol.Message | None:
        """Returns the rank's next message, or None after the function has finished."""
        packet = self._channel.recv(protocol.MESSAGE_LIMIT_BYTES)
        return protocol.decode(packet) if packet else None

    def send(self, message: protocol.Message) -> None:
        """Sends a message to the rank."""
        protocol.send_message(self._channel, message)

    def assign(self, rendezvous: RendezvousEndpoint, topology: RankTopology) -> None:
        """Sends an ``Assignment``. The actor builds it, because the job key cannot be pickled."""
        self.send(protocol.Assignment(rendezvous.bootstrap_for(topology)))

    def open_store(self, job_id: str, key: str) -> str:
        """Starts the store of a generation and returns its address."""
        if self._store:
            self._store.close()
        self._store = StoreHost(endpoint(ray.util.get_node_ip_address(), 0), job_id, key)
        return self._store.address


@dataclass(eq=False)
class _Worker(Rank):
    """The driver's record of one actor."""

    actor: Any = None
    result: Any = None  # the ObjectRef of ``call``
    group_rank: int = 0  # the rank in its latest generation

    @classmethod
    def for_actor(cls, slot: int, actor: Any) -> _Worker:
        """Returns the record of an actor whose node is not known yet."""
        return cls(slot, "an actor without a node", False, actor=actor, group_rank=slot)

    def submit(self, method: str, *args: Any) -> Any:
        """Calls a method of the actor concurrently with its function. Returns an ObjectRef."""
        return getattr(self.actor, method).options(concurrency_group="send").remote(*args)


class ElasticWorkers:
    """The ``RankTransport`` that owns up to ``max_size`` actors. Not thread-safe.

    The job continues while ``min_size`` actors are left. ``ranks`` lists the scheduled actors.
    """

    has_checkpoint = False
    is_waiting_for_hosts = True  # Ray can always be asked for another actor

    def __init__(self, options: Mapping[str, Any], max_size: int, min_size: int) -> None:
        self._options = options
        self._max_size = max_size
        self._min_size = min_size
        self.ranks: list[_Worker] = []
        self._starting: dict[Any, _Worker] = {}  # by the ObjectRef of ``open_channel``
        self._callbacks: dict[Any, Callable[[Any], None]] = {}  # by ObjectRef
        self._controller = ElasticController(HostLayout(()), self, ElasticSpec(min_size))

    def start(self) -> None:
        """Blocks until Ray has scheduled ``min_size`` actors, then up to 30 s for the others."""
        known = {worker.slot for worker in [*self.ranks, *self._starting.values()]}
        for slot in sorted(set(range(self._max_size)) - known):
            self.restart(slot)
        refs, options = list(self._starting), self._options
        count = min(self._min_size, len(refs))
        per_rank = {"CPU": options["num_cpus"], "GPU": options["num_gpus"]}
        wait_for_resources(refs, count, per_rank, count, options["scheduling_strategy"])
        ray.wait(refs, num_returns=len(refs), timeout=_EXTRA_ACTORS_TIMEOUT_S)

    def run(self, task: ClusterTask) -> list[Any]:
        """Returns the results of the last generation in rank order, or raises the root cause."""
        self._task = task
        self._controller = ElasticController(HostLayout(()), self, ElasticSpec(self._min_size))
        self._nodes: list[str] = []
        self._results: list[tuple[int, Any]] = []  # (rank in the last generation, result)
        self._notifier: PeerFailureNotifier | None = None  # None before the first generation
        for worker in self._starting.values():
            self._controller.on_rank_started(worker)
        for worker in self.ranks:
            self._open_channel(_Worker.for_actor(worker.slot, worker.actor))
        self.ranks = []
        try:
            self.start()
            while not self._is_complete:
                self._poll_once()
        except BaseException:
            self.shutdown()
            raise
        for worker in [worker for worker in self.ranks if worker.is_running]:  # too late to join
            ray.kill(worker.actor)
            self.ranks.remove(worker)
        return [result for _, result in sorted(self._results, key=lambda pair: pair[0])]

    def shutdown(self) -> None:
        """Kills the actors."""
        for worker in [*self.ranks, *self._starting.values()]:
            ray.kill(worker.actor)
        self.ranks, self._starting, self._callbacks = [], {}, {}

    @property
    def _is_complete(self) -> bool:
        needed = [worker for worker in self.ranks if worker.is_member or self._notifier is None]
        return bool(self._results) and not any(worker.is_running for worker in needed)

    def _poll_once(self) -> None:
        if not (self._starting or self._callbacks):
            raise HoraError("no actor is left to continue the job; see the warnings above")
        generations = self._controller.generations
        refs = [*self._starting, *self._callbacks]
        for ready in ray.wait(refs, timeout=generations.seconds_left())[0]:
            if ready in self._starting:
                self._on_scheduled(self._starting.pop(ready), ready)
            else:
                self._callbacks.pop(ready)(ready)
        generations.advance()

    # --- actor events ----------------------------------------------------------------------------

    def _open_channel(self, worker: _Worker) -> None:
        self._starting[worker.actor.open_channel.remote()] = worker
        self._controller.on_rank_started(worker)

    def _on_scheduled(self, worker: _Worker, ref: Any) -> None:
        try:
            node = ray.get(ref)
        except ray.exceptions.RayActorError as error:
            self._on_actor_died(worker, error)
            return
        if node not in self._nodes:
            self._nodes.append(node)
        worker.location = f"an actor on {node}"
        self.ranks.append(worker)
        self._controller.generations.place([worker.slot], self._nodes.index(node))
        self._controller.on_rank_started(worker)
        worker.result = worker.actor.call.remote(self._task, worker.slot)
        self._callbacks[worker.result] = partial(self._on_call_finished, worker)
        self._receive(worker)

    def _receive(self, worker: _Worker) -> None:
        ref = worker.actor.receive.options(concurrency_group="receive").remote()
        self._callbacks[ref] = partial(self._on_message, worker)

    def _on_message(self, worker: _Worker, ref: Any) -> None:
        try:
            message = ray.get(ref)
        except ray.exceptions.RayActorError:
            return
        if message is not None:
            self._controller.handle_message(worker, message)
            self._receive(worker)

    def _on_call_finished(self, worker: _Worker, ref: Any) -> None:
        try:
            result = ray.get(ref)
        except ray.exceptions.RayActorError as error:
            self.ranks.remove(worker)
            self._on_actor_died(worker, error)
            return
        except ray.exceptions.RayError as error:
            raise self._find_root_cause(worker, error) from None
        # Ray may deliver the result before the rank's RendezvousComplete.
        worker.exit_code, worker.has_joined = 0, True
        self._results.append((worker.group_rank, result))
        self._controller.on_ranks_exited([worker])

    def _find_root_cause(self, failed: _Worker, error: Exception) -> Exception:
        """Returns ``error``, or the exception of another rank that has caused it."""
        failures = {error: classify_error(error, failed.group_rank)}
        if failures[error].is_secondary or failures[error].timed_out:
            ranks = {worker.result: worker.group_rank for worker in self.ranks if worker.is_running}
            for ref in ray.wait([*ranks], num_returns=len(ranks), timeout=_ROOT_CAUSE_TIMEOUT_S)[0]:
                try:
                    ray.get(ref)
                except ray.exceptions.RayError as other:
                    failures[other] = classify_error(other, ranks[ref])
        return root_cause(failures)

    def _on_actor_died(self, worker: _Worker, error: Exception) -> None:
        reason = str(error).partition("\n")[0]
        _logger.warning("rank %d, %s, has died: %s", worker.slot, worker.location, reason)
        worker.exit_code = -signal.SIGKILL
        self._controller.on_ranks_exited([worker])
        self._controller.restart_failed([worker])

    # --- RankTransport ---------------------------------------------------------------------------

    def restart(self, slot: int) -> None:
        """Asks Ray for a new actor in ``slot`` without waiting for it."""
        actor_class = ray.remote(concurrency_groups=_CONCURRENCY_GROUPS)(_ElasticActor)
        self._open_channel(_Worker.for_actor(slot, actor_class.options(**self._options).remote()))

    def send(self, slot: int, message: protocol.Message) -> None:
        """Sends a message to a rank through its actor."""
        for worker in self.ranks:
            if worker.slot == slot:
                worker.submit("send", message)

    def start_generation(self, generation: Generation) -> None:
        """Starts a store in the first live member and sends every member its assignment."""
        topologies: dict[int, RankTopology] = {}
        for host in range(len(generation.hosts)):
            topologies |= generation.topologies(host)
        members = [worker for worker in self.ranks if worker.slot in topologies]
        job_id, key = new_job_id(), new_job_key()
        for worker in members:
            with contextlib.suppress(ray.exceptions.RayActorError):  # the actor has just died
                store = ray.get(worker.submit("open_store", job_id, key))
                break
        else:
            return
        rendezvous = RendezvousEndpoint(job_id, key, store=store, generation=generation.number)
        if self._notifier:
            self._notifier.cancel()
        self._notifier = PeerFailureNotifier(rendezvous, generation.size, os.environ)
        for worker in members:
            worker.group_rank = topologies[worker.slot].rank
            worker.submit("assign", rendezvous, topologies[worker.slot])

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        """Reports an exited rank at the store of the current generation."""
        if self._notifier:
            self._notifier.notify(peer)

    def evict(self, slot: int, reason: str) -> None:
        """Kills the actor of a rank that keeps its peers waiting."""
        for worker in self.ranks:
            if worker.slot == slot:
                _logger.warning("rank %d is evicted: %s", slot, reason)
                ray.kill(worker.actor)
