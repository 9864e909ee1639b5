"""The driver side of an elastic job whose ranks are Ray actors or Spark tasks.

The driver runs horarun's ``ElasticController``, and each worker relays the launcher protocol to its
rank (see ``ElasticRank``). ``hvd.elastic.run`` therefore continues in the surviving processes.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

from hora.errors import HoraError
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.endings import describe_early_return
from hora.launch.elastic.generations import Generation
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.environment import HostEnvironment, launcher_variables
from hora.launch.ranks.event_loop import min_timeout
from hora.launch.ranks.peer_failure_notifier import PeerFailureNotifier
from hora.launch.ranks.worker_group import Rank
from hora.membership import launcher_protocol as protocol
from hora.membership.launcher_protocol import RendezvousEndpoint, new_job_id, new_job_key
from hora.membership.root_cause import classify_error, root_cause
from hora.membership.topology import HostLayout, RankTopology
from hora.ray_spark.cluster_task import ClusterTask, assign_ranks_by_host
from hora.ray_spark.elastic_rank import Exited, generation_key

_ROOT_CAUSE_TIMEOUT_S = 5.0
_DISCOVERY_INTERVAL_S = 1.0


class WorkerLostError(Exception):
    """The process of a worker has died or is unreachable."""


class RemoteWorker(Protocol):
    """The handle of an ``ElasticRank``. Its futures raise ``WorkerLostError`` if it is lost."""

    def invoke(self, method: str, *args: Any) -> Future[Any]:
        """Calls a method other than ``call``. Calls of ``send`` and ``assign`` keep their order."""

    def call(self, task: ClusterTask, variables: Mapping[str, str]) -> Future[Any]:
        """Starts the task's function with these environment variables."""

    def kill(self) -> None:
        """Kills the process, or withdraws the request for it."""


@dataclass(eq=False)
class _Worker(Rank):
    """The driver's record of one worker."""

    remote: RemoteWorker = field(kw_only=True)
    node: str = ""  # the address of its host, once it is scheduled
    result: Future[Any] = field(default_factory=Future)  # the result of ``call``
    channel: int = field(kw_only=True)  # the number of its channel in the current job
    group_rank: int = 0  # the rank in its latest generation


class ElasticDriver:
    """The ``RankTransport`` that owns the workers of an elastic job. Not thread-safe.

    ``start_worker(key, host)`` requests a worker without waiting for it. ``discover`` returns the
    wanted number of workers by host, where the host None lets the scheduler choose. ``ranks`` lists
    the workers that have been scheduled.
    """

    has_checkpoint = False
    is_waiting_for_hosts = True  # the scheduler can always be asked for another worker

    def __init__(
        self,
        start_worker: Callable[[str, str | None], RemoteWorker],
        discover: Callable[[], Mapping[Any, int]],
        spec: ElasticSpec,
        logger: logging.Logger,
    ) -> None:
        self.ranks: list[_Worker] = []
        self._start_worker = start_worker
        self._discover = discover
        self._spec = spec
        self._logger = logger
        self._key = new_job_key()
        self._hosts: dict[int, str | None] = {}  # the wanted host of each slot
        self._new_slots = itertools.count()
        self._new_channels = itertools.count()
        self._next_discovery = 0.0
        self._starting: dict[Future[str], _Worker] = {}  # keyed by the future of ``open_channel``
        self._callbacks: dict[Future[Any], Callable[[Future[Any]], None]] = {}
        self._controller = ElasticController(HostLayout(()), self, spec)

    def await_workers(self, count: int, timeout_s: float | None) -> bool:
        """Requests workers, and returns whether ``count`` were scheduled within the timeout."""
        deadline = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
        while True:
            self._update_slots()
            pending = [future for future in self._starting if not future.done()]
            if len(self._starting) - len(pending) >= count:
                return True
            seconds = min(deadline - time.monotonic(), _DISCOVERY_INTERVAL_S)
            if seconds <= 0:
                return False
            wait(pending or [Future()], seconds, FIRST_COMPLETED)

    def run(self, task: ClusterTask, extra_workers_timeout_s: float = 30.0) -> list[Any]:
        """Returns the results of the last generation in rank order, or raises the root cause.

        The first generation waits up to ``extra_workers_timeout_s`` for all requested workers.
        """
        self._task = task
        self._controller = ElasticController(HostLayout(()), self, self._spec)
        self._nodes: list[str] = []
        self._master: tuple[str, int] | None = None  # MASTER_ADDR and MASTER_PORT
        self._results: dict[_Worker, Any] = {}
        self._notifier: PeerFailureNotifier | None = None  # None before the first generation
        self._callbacks = {}
        for worker in self._starting.values():
            self._controller.on_rank_started(worker)
        for worker in self.ranks:
            self._open_channel(worker.slot, worker.remote, worker.location)
        self.ranks = []
        try:
            for slot in sorted(set(self._hosts) - {each.slot for each in self._starting.values()}):
                self.restart(slot)
            self._update_slots()
            wait(self._starting, extra_workers_timeout_s)
            while not self._is_complete:
                self._poll_once()
            self._report_early_return()
        except BaseException:
            self.shutdown()
            raise
        for worker in [worker for worker in self.ranks if worker.is_running]:  # too late to join
            worker.remote.kill()
            self.ranks.remove(worker)
        finished = sorted(self._results, key=lambda worker: worker.group_rank)
        return [self._results[worker] for worker in finished]

    def _report_early_return(self) -> None:
        generations = self._controller.generations
        message = describe_early_return(generations, self._spec.options)
        if generations.has_stopped_root:
            raise HoraError(message)
        if message:
            self._logger.warning("%s", message)

    def shutdown(self) -> None:
        """Kills the workers."""
        for worker in [*self.ranks, *self._starting.values()]:
            worker.remote.kill()
        self.ranks = []
        self._starting = {}
        self._callbacks = {}

    @property
    def _is_complete(self) -> bool:
        needed = [worker for worker in self.ranks if worker.is_member or self._notifier is None]
        return bool(self._results) and not any(worker.is_running for worker in needed)

    def _poll_once(self) -> None:
        if not (self._starting or self._callbacks):
            raise HoraError("no worker is left to continue the job; see the warnings above")
        generations = self._controller.generations
        futures = [*self._starting, *self._callbacks]
        wait(
            futures, min_timeout(generations.seconds_left(), _DISCOVERY_INTERVAL_S), FIRST_COMPLETED
        )
        for future in [future for future in futures if future.done()]:
            if future in self._starting:
                self._on_scheduled(self._starting.pop(future), future)
            else:
                self._callbacks.pop(future)(future)
        self._replace_preempted_workers()
        if not self._results:
            self._update_slots()
        generations.advance()

    # --- discovery -------------------------------------------------------------------------------

    def _update_slots(self) -> None:
        """Releases and adds slots to match the discovered hosts, at most once per interval."""
        if time.monotonic() < self._next_discovery:
            return
        self._next_discovery = time.monotonic() + _DISCOVERY_INTERVAL_S
        missing = Counter(self._discover())
        for slot, host in list(self._hosts.items()):
            missing[host] -= 1
            if missing[host] < 0:
                self._release(slot)
        limit = self._spec.max_size and self._spec.max_size - len(self._hosts)
        for host in itertools.islice(missing.elements(), limit):
            slot = next(self._new_slots)
            self._hosts[slot] = host
            self.restart(slot)

    def _release(self, slot: int) -> None:
        del self._hosts[slot]
        self._controller.generations.release([slot])
        for future, worker in list(self._starting.items()):
            if worker.slot == slot:
                self._starting.pop(future).remote.kill()

    # --- worker events ---------------------------------------------------------------------------

    def _open_channel(self, slot: int, remote: RemoteWorker, location: str) -> None:
        channel = next(self._new_channels)
        worker = _Worker(slot, location, False, remote=remote, channel=channel, group_rank=slot)
        self._starting[remote.invoke("open_channel", channel)] = worker
        self._controller.on_rank_started(worker)

    def _on_scheduled(self, worker: _Worker, future: Future[str]) -> None:
        try:
            node = worker.node = future.result()
            if self._master is None:  # the workers are requested in the order of their slots
                self._master = node, worker.remote.invoke("reserve_master_port").result()
        except WorkerLostError as error:
            self._on_lost(worker, error)
            return
        if node not in self._nodes:
            self._nodes.append(node)
        worker.location = f"on {node}"
        self.ranks.append(worker)
        self._controller.generations.place([worker.slot], self._nodes.index(node))
        self._controller.on_rank_started(worker)
        worker.result = worker.remote.call(self._task, self._variables_of(worker))
        self._callbacks[worker.result] = partial(self._on_call_finished, worker)
        self._receive(worker)

    def _variables_of(self, worker: _Worker) -> dict[str, str]:
        """Returns the launcher variables of ``worker`` among the workers scheduled so far.

        As under horarun, its RANK is its slot, and the variables do not follow later generations.
        """
        assert self._master
        nodes = {each.slot: each.node for each in self.ranks if each.is_running}
        for future, each in self._starting.items():
            if future.done() and not future.exception():
                nodes[each.slot] = future.result()
        slots = sorted(nodes)
        hosts = [nodes[slot] for slot in slots]
        layout = HostLayout(tuple(Counter(hosts).values()))
        topology = layout.place(assign_ranks_by_host(hosts)[slots.index(worker.slot)])
        host = HostEnvironment(layout, topology.host, worker.node, *self._master, horovod=True)
        size = max(layout.size, worker.slot + 1)
        return launcher_variables(host, replace(topology, rank=worker.slot, size=size))

    def _receive(self, worker: _Worker) -> None:
        message = worker.remote.invoke("receive", worker.channel)
        self._callbacks[message] = partial(self._on_message, worker)

    def _on_message(self, worker: _Worker, future: Future[str]) -> None:
        with contextlib.suppress(WorkerLostError):
            if (packet := future.result()) and worker.is_running:
                self._controller.handle_message(worker, protocol.decode(packet.encode()))
                self._receive(worker)

    def _on_call_finished(self, worker: _Worker, future: Future[Any]) -> None:
        try:
            result = future.result()
        except WorkerLostError as error:
            self.ranks.remove(worker)
            self._on_lost(worker, error)
            return
        except Exception as error:
            cause = self._find_root_cause(worker, error)
            raise cause from cause.__cause__
        # The result may arrive before the rank's messages.
        worker.exit_code = 0
        worker.has_joined = True
        worker.exit_report.is_training = has_exited = isinstance(result, Exited)
        worker.exit_report.has_returned = not has_exited
        if has_exited and result.has_received_sigterm and worker.has_work_left:
            worker.remote.kill()
            self.ranks.remove(worker)
            self._on_lost(worker, WorkerLostError("it has exited after SIGTERM"))
            return
        self._controller.on_ranks_exited([worker])
        if worker.is_released:
            worker.remote.kill()
            self.ranks.remove(worker)
        else:
            self._results[worker] = None if has_exited else result

    def _replace_preempted_workers(self) -> None:
        preempted = self._controller.take_preempted()
        for worker in [worker for worker in self.ranks if worker in preempted]:
            self._logger.warning(
                "rank %d (%s) has exited while the other ranks train", worker.slot, worker.location
            )
            worker.remote.kill()
            self.ranks.remove(worker)
            del self._results[worker]
            self._controller.restart_failed([worker])

    def _find_root_cause(self, failed: _Worker, error: BaseException) -> BaseException:
        """Returns ``error``, or the exception of another rank that has caused it."""
        failures = {error: classify_error(error, failed.group_rank)}
        if failures[error].is_secondary or failures[error].timed_out:
            ranks = {worker.result: worker.group_rank for worker in self.ranks if worker.is_running}
            for future in wait(ranks, _ROOT_CAUSE_TIMEOUT_S).done:
                if (other := future.exception()) is not None:
                    failures[other] = classify_error(other, ranks[future])
        return root_cause(failures)

    def _on_lost(self, worker: _Worker, error: Exception) -> None:
        reason = str(error).partition("\n")[0]
        self._logger.warning("rank %d (%s) has died: %s", worker.slot, worker.location, reason)
        worker.exit_code = -signal.SIGKILL
        self._controller.on_ranks_exited([worker])
        self._controller.restart_failed([worker])

    # --- RankTransport ---------------------------------------------------------------------------

    def restart(self, slot: int) -> None:
        """Requests a new worker for ``slot``, unless discovery has removed the slot."""
        if slot in self._hosts:
            remote = self._start_worker(self._key, self._hosts[slot])
            self._open_channel(slot, remote, "not scheduled yet")

    def send(self, slot: int, message: protocol.Message) -> None:
        """Sends a message to a rank through its worker."""
        for worker in self.ranks:
            if worker.slot == slot:
                worker.remote.invoke("send", protocol.encode(message).decode())

    def start_generation(self, generation: Generation) -> None:
        """Starts a store in the first live member and sends every member its assignment."""
        if self._notifier and not self._controller.record_reset():
            raise HoraError(
                f"the ranks have changed more than reset_limit={self._spec.reset_limit} times"
            )
        topologies: dict[int, RankTopology] = {}
        for host in range(len(generation.hosts)):
            topologies |= generation.topologies(host)
        members = [worker for worker in self.ranks if worker.slot in topologies]
        job_id = new_job_id()
        for worker in members:
            with contextlib.suppress(WorkerLostError):  # the worker has just died
                store = worker.remote.invoke("open_store", job_id).result()
                break
        else:
            return
        key = generation_key(self._key, job_id)
        rendezvous = RendezvousEndpoint(job_id, key, store=store, generation=generation.number)
        if self._notifier:
            self._notifier.cancel()
        self._notifier = PeerFailureNotifier(rendezvous, generation.size, os.environ)
        for worker in members:
            topology = topologies[worker.slot]
            worker.group_rank = topology.rank
            worker.remote.invoke("assign", job_id, store, generation.number, topology.as_tuple())

    def abort_rendezvous(self, peer: protocol.PeerExited) -> None:
        """Reports an exited rank at the store of the current generation."""
        if self._notifier:
            self._notifier.notify(peer)

    def evict(self, slot: int, reason: str) -> None:
        """Kills the worker of a rank that keeps its peers waiting."""
        for worker in self.ranks:
            if worker.slot == slot:
                self._logger.warning("rank %d is evicted: %s", slot, reason)
                worker.remote.kill()
