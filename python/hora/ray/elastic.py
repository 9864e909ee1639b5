"""Ray's actors as the ranks of one job that outlives some of them.

The driver tells actors who is in the group, in the words in which horarun tells its ranks: each
actor has a socket for them. So ``hvd.elastic.run`` goes on in the processes that are left.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import ray

from hora.errors import HoraError
from hora.integrations.cluster_task import ClusterTask, first_cause, is_consequence
from hora.launch.elastic.generations import Generation, Generations
from hora.launch.elastic.restart_policy import RestartPolicy
from hora.launch.options.job_spec import ElasticSpec
from hora.launch.ranks.exit_report import ExitReport
from hora.launch.ranks.local_ranks import PeerNotice, how_it_ended
from hora.membership import launcher_protocol as protocol
from hora.membership.detect import ELASTIC_TIMEOUT
from hora.membership.launcher_protocol import (
    MESSAGE_LIMIT_BYTES,
    RendezvousEndpoint,
    new_job_id,
    new_job_key,
)
from hora.membership.launchers.horarun import LAUNCHER
from hora.membership.launchers.horarun import VARIABLE as CHANNEL
from hora.membership.store import StoreHost, endpoint
from hora.membership.topology import RankTopology, HostLayout
from hora.ray.resources import wait_for_resources

__all__ = ["ElasticWorkers"]

_OTHERS_S = 30.0  # after the least number of actors is there
_PATIENCE_S = "600"  # of ranks, until enough others are there
_BLAME_S = 5.0  # until it is known who has failed first
_GROUPS = {"listen": 1, "speak": 1}  # of an actor's methods, with as many threads each
_logger = logging.getLogger("hora.ray")


class _Member:
    """An actor. While ``call`` runs, others are called in threads of their own: see ``_GROUPS``."""

    _store: StoreHost | None = None

    def open(self) -> str:
        """Makes the socket of the next call; returns the node's address."""
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._fd = theirs.detach()  # whoever joins the group owns it
        self.meet(RendezvousEndpoint.at_the_door(), HostLayout((1,)).place(0))
        return str(ray.util.get_node_ip_address())

    def call(self, call: ClusterTask, number: int) -> Any:
        """Returns the function's result."""
        variables = {
            CHANNEL: str(self._fd), LAUNCHER: "horarun", ELASTIC_TIMEOUT: _PATIENCE_S,
            "RANK": str(number), "WORLD_SIZE": str(call.size),
        }  # fmt: skip
        try:
            return call.with_variables(variables)
        finally:
            self._channel.shutdown(socket.SHUT_RDWR)

    def listen(self) -> protocol.Message | None:
        """What the rank says next; nothing after its end."""
        packet = self._channel.recv(MESSAGE_LIMIT_BYTES)
        return protocol.decode(packet) if packet else None

    def tell(self, words: protocol.Message) -> None:
        """Answers the rank, or has news for it."""
        protocol.send_message(self._channel, words)

    def meet(self, point: RendezvousEndpoint, place: RankTopology) -> None:
        """Tells the rank where its next group meets."""
        self.tell(protocol.Assignment(point.bootstrap_for(place)))

    def start_store(self, job_id: str, key: str) -> str:
        """Opens the place where a group meets; returns its address."""
        if self._store:
            self._store.close()
        address = ray.util.get_node_ip_address()
        self._store = StoreHost(endpoint(address, 0), job_id, key)
        return self._store.address


@dataclass(eq=False)
class _Worker:
    """A ``Rank`` as the driver sees it: one actor, in a place that others may take after it."""

    rank: int
    actor: Any
    node: str = "a node that Ray has yet to choose"
    called: Any = None  # what its function will have returned
    place: RankTopology | None = None  # in the group of today
    is_member: bool = False
    has_met: bool = False
    exit_code: int | None = None
    is_lost: bool = False
    sent: signal.Signals | None = None
    oom_kills: int | None = None
    exit_report: ExitReport = field(default_factory=ExitReport)

    @property
    def where(self) -> str:
        """For people."""
        return f"an actor on {self.node}"

    def speak(self, method: str, *args: Any) -> Any:
        """Calls a method of the actor beside its function; never waits."""
        return getattr(self.actor, method).options(concurrency_group="speak").remote(*args)


class ElasticWorkers:
    """Owns the actors, up to ``max_size``; a function goes on with ``min_size`` of them. One thread.

    ``ranks`` are those that Ray has found room for.
    """

    def __init__(self, options: Mapping[str, Any], max_size: int, min_size: int) -> None:
        self._options = options
        self._most = max_size
        self._least = min_size
        self.ranks: list[Any] = []  # of _Worker
        self._coming: dict[Any, _Worker] = {}  # by the node's address, once Ray knows it
        self._events: dict[Any, Callable[[Any], None]] = {}  # by what they wait for
        self._recovery = RestartPolicy(ElasticSpec(min_size))

    def start(self) -> None:
        """Blocks until Ray has room for ``min_size``; the others have half a minute to come, too."""
        known = {worker.rank for worker in [*self.ranks, *self._coming.values()]}
        for number in sorted(set(range(self._most)) - known):
            self._hire(number)
        min_size = min(self._least, len(self._coming))
        options = self._options
        of_each = {"CPU": options["num_cpus"], "GPU": options["num_gpus"]}
        wait_for_resources(list(self._coming), min_size, of_each, min_size, options["scheduling_strategy"])
        ray.wait(list(self._coming), num_returns=len(self._coming), timeout=_OTHERS_S)

    def run(self, call: ClusterTask) -> list[Any]:
        """The results of the last group, in rank order; raises what a rank raises."""
        self._call = call
        self._generations = Generations(HostLayout(()), self, self._least)
        self._recovery = RestartPolicy(ElasticSpec(self._least))
        self._nodes: list[str] = []
        self._results: list[tuple[int, Any]] = []  # with the rank in the last group
        self._notice: PeerNotice | None = None  # of the group of today
        for worker in self.ranks:
            self._open(_Worker(worker.rank, worker.actor))
        self.ranks = []
        try:
            self.start()
            while not self._is_complete:
                self._turn()
        except BaseException:
            self.shutdown()
            raise
        for worker in [one for one in self.ranks if one.exit_code is None]:  # it came too late
            ray.kill(worker.actor)
            self.ranks.remove(worker)
        return [result for _, result in sorted(self._results, key=lambda one: one[0])]

    @property
    def _is_complete(self) -> bool:
        has_met = self._notice is not None
        works = any(one.exit_code is None and (one.is_member or not has_met) for one in self.ranks)
        return bool(self._results) and not works

    def _turn(self) -> None:
        """Waits until something happens."""
        if not (self._coming or self._events):
            raise HoraError("no actor is left that could go on; the warnings above say why")
        awaited = [*self._coming, *self._events]
        for ready in ray.wait(awaited, timeout=self._generations.seconds_left())[0]:
            if ready in self._coming:
                self._arrived(self._coming.pop(ready), ready)
            else:
                self._events.pop(ready)(ready)
        self._generations.go_on()

    def shutdown(self) -> None:
        """Ends the actors."""
        for worker in [*self.ranks, *self._coming.values()]:
            ray.kill(worker.actor)
        self.ranks, self._coming, self._events = [], {}, {}

    # --- what happens to actors ------------------------------------------------------------------

    def _hire(self, number: int) -> None:
        """Asks Ray for an actor in this place, and goes on."""
        member = ray.remote(concurrency_groups=_GROUPS)(_Member)
        self._open(_Worker(number, member.options(**self._options).remote()))

    def _open(self, worker: _Worker) -> None:
        self._coming[worker.actor.open.remote()] = worker
        self._recovery.started(worker)

    def _arrived(self, worker: _Worker, opened: Any) -> None:
        """Ray has found room for it."""
        try:
            worker.node = ray.get(opened)
        except ray.exceptions.RayActorError as error:
            self._died(worker, error)
            return
        if worker.node not in self._nodes:
            self._nodes.append(worker.node)
        self.ranks.append(worker)
        self._generations.comes(worker.rank, self._nodes.index(worker.node))
        self._recovery.started(worker)
        worker.called = worker.actor.call.remote(self._call, worker.rank)
        self._events[worker.called] = partial(self._ended, worker)
        self._listen(worker)

    def _listen(self, worker: _Worker) -> None:
        said = worker.actor.listen.options(concurrency_group="listen").remote()
        self._events[said] = partial(self._heard, worker)

    def _heard(self, worker: _Worker, message: Any) -> None:
        try:
            said = ray.get(message)
        except ray.exceptions.RayActorError:
            return
        if not said:  # its function has ended
            return
        worker.has_met |= isinstance(said, protocol.RendezvousComplete)
        if not worker.exit_report.hear(said):
            self._generations.hear(worker.rank, said)
        self._listen(worker)

    def _ended(self, worker: _Worker, called: Any) -> None:
        """Its function has returned or raised, or the actor has died."""
        try:
            result = ray.get(called)
        except ray.exceptions.RayActorError as error:
            self.ranks.remove(worker)
            self._died(worker, error)
            return
        except ray.exceptions.RayError as error:
            raise self._cause_of(error) from None
        worker.exit_code = 0
        self._results.append((worker.place.rank if worker.place else worker.rank, result))
        self._generations.ended([worker])

    def _cause_of(self, error: Exception) -> Exception:
        """What another function has raised, if this one suffers from it."""
        errors = [error]
        if is_consequence(error):
            others = [worker.called for worker in self.ranks if worker.exit_code is None]
            for ended in ray.wait(others, num_returns=len(others), timeout=_BLAME_S)[0]:
                try:
                    ray.get(ended)
                except ray.exceptions.RayError as other:
                    errors.append(other)
        return first_cause(errors)

    def _died(self, worker: _Worker, error: Exception) -> None:
        why = str(error).partition("\n")[0]
        _logger.warning("rank %d, %s, has died: %s", worker.rank, worker.where, why)
        worker.exit_code = -signal.SIGKILL
        if self._notice and worker.place and not worker.has_met:
            self._notice.send(worker.place.rank, how_it_ended(worker.exit_code))
        self._generations.ended([worker])
        if self._recovery.replaces(worker):
            self._hire(worker.rank)

    # --- what the ranks are told -----------------------------------------------------------------

    def answer(self, process: int, words: protocol.Message) -> None:
        """Says something to one of them."""
        for worker in self.ranks:
            if worker.rank == process:
                worker.speak("tell", words)

    def begin(self, generation: Generation) -> None:
        """Tells all members where they meet."""
        places = {
            process: place
            for host in range(len(generation.hosts))
            for process, place in generation.places(host).items()
        }
        members = [worker for worker in self.ranks if worker.rank in places]
        job_id, key = new_job_id(), new_job_key()
        for worker in members:
            with contextlib.suppress(ray.exceptions.RayActorError):  # it has died meanwhile
                store = ray.get(worker.speak("start_store", job_id, key))
                break
        else:
            return
        point = RendezvousEndpoint(job_id, key, store=store, generation=generation.number)
        self._notice = PeerNotice(point, generation.size, os.environ)
        for worker in members:
            worker.place = places[worker.rank]
            worker.is_member, worker.has_met = True, False
            worker.speak("meet", point, worker.place)

    def give_up_on(self, process: int, why: str) -> None:
        """Ends a rank that does not come."""
        for worker in self.ranks:
            if worker.rank == process:
                _logger.warning("rank %d is ended: %s", process, why)
                ray.kill(worker.actor)
