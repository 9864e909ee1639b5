"""The ranks that this launcher starts itself: all of a job, or those of one of several nodes."""

from __future__ import annotations

import os
import selectors
from collections.abc import Iterable
from typing import Any

from hora.errors import HoraError
from hora.launch.elastic.generations import Generation, Generations, soonest
from hora.launch.options.job_spec import JobSpec, NodeSpec
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import Terminal
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.environment import (
    HostEnvironment,
    job_environment,
    reserve_port,
    terminal_variables,
)
from hora.launch.ranks.local_ranks import LocalRanks
from hora.launch.ranks.rank_process import RankProcess
from hora.launch.ranks.worker_group import CrewEvents, Rank
from hora.membership.launcher_protocol import (
    RendezvousEndpoint,
    Message,
    RetryRendezvous,
    new_job_id,
    new_job_key,
)
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    LOOPBACK,
    StoreHost,
    endpoint,
    start_store,
    configured_interfaces,
    needs_store,
    resolve,
)


class OneHostCrew(LocalRanks):
    """A ``Crew``: the ranks are this process's children."""

    awaits_hosts = False

    def __init__(
        self,
        spec: JobSpec,
        selector: selectors.BaseSelector,
        outputs: RankOutputs,
        terminal: Terminal,
        events: CrewEvents,
        *,
        memory: CheckpointMemory | None = None,
    ) -> None:
        super().__init__(selector, self._take, memory)
        self._spec = spec
        self._outputs = outputs
        self._terminal = terminal
        self._events = events
        self._held: list[Any] = []  # closed at the end
        self._store: StoreHost | None = None
        min_size = spec.elastic.min_size if spec.elastic else None
        self._generations = Generations(spec.placement, self, min_size, spec.start_timeout_s)
        self._node = spec.where if isinstance(spec.where, NodeSpec) else None

    @property
    def expected(self) -> Iterable[int]:
        """This launcher's ranks."""
        return self._spec.placement.ranks_of(self._node.node if self._node else 0)

    def member(self, number: int | None) -> Rank | None:
        """Who has this number today; None for one of another node."""
        return self._generations.member(number)

    @property
    def members(self) -> int:
        """How many of today's group still run."""
        return self._generations.members

    def start(self) -> None:
        """Starts them all."""
        spec = self._spec
        try:
            around, point = self._join_nodes(self._node) if self._node else self._alone()
        except (HoraError, OSError) as error:
            self._events.cannot_start([str(error)])
            return
        inherited = {**terminal_variables(spec.size), **os.environ}
        env = job_environment(inherited, spec.settings, around)
        problem = self.start_ranks(
            spec.placement, around.host, spec.command, env, point,
            input_rank=0, started=self._started,
        )  # fmt: skip
        if problem:
            self._events.cannot_start([problem])

    def _alone(self) -> tuple[HostEnvironment, RendezvousEndpoint]:
        spec = self._spec
        port = reserve_port()
        self._held.append(port)
        address, number = port.getsockname()[:2]
        around = HostEnvironment(spec.placement, 0, "localhost", address, number, horovod=spec.horovod)
        return around, self._open(spec.size, spec.job_id, 1)

    def _open(self, size: int, job_id: str, generation: int) -> RendezvousEndpoint:
        """Makes the place where a generation meets. Raises HoraError or OSError."""
        settings = self._spec.settings
        if size == 1 or not needs_store({**os.environ, **settings}):
            return RendezvousEndpoint.on_this_host(size, job_id, generation=generation)
        if self._store:
            self._store.close()
        key = new_job_key()
        self._store = start_store(LOOPBACK, 0, job_id, key, settings)
        return RendezvousEndpoint(job_id, key, store=self._store.address, generation=generation)

    def _join_nodes(self, node: NodeSpec) -> tuple[HostEnvironment, RendezvousEndpoint]:
        """Node 0 hosts the store; the ranks' own MASTER_PORT is the next one."""
        spec = self._spec
        secret = read_secret(node.secret_file)
        environ = {**os.environ, **spec.settings}
        if node.node == 0:
            self._store = store = start_store(
                node.master_address, node.master_port, secret.job_id, secret.key, spec.settings
            )
            self._terminal.note(f"the store listens on {store.address}")
            address = store.address
        else:
            address = endpoint(resolve(node.master_address), node.master_port)
        around = HostEnvironment(
            spec.placement, node.node, os.uname().nodename, node.master_address,
            node.master_port + 1, horovod=spec.horovod,
        )  # fmt: skip
        interfaces = configured_interfaces(environ)
        point = RendezvousEndpoint(secret.job_id, secret.key, store=address, interfaces=interfaces)
        return around, point

    # --- the next group --------------------------------------------------------------------------

    def _take(self, process: int, said: Message) -> None:
        rank = next(one for one in self.ranks if one.rank == process)
        if rank.exit_report.hear(said):
            return
        if self._node:  # nobody here knows who runs on other nodes: the same ranks meet again
            self.answer(process, RetryRendezvous())
        else:
            self._generations.hear(process, said)

    def begin(self, generation: Generation) -> None:
        """Tells the ranks where to meet."""
        self._events.ranks_regroup(generation.size)
        try:
            point = self._open(generation.size, new_job_id(), generation.number)
        except (HoraError, OSError) as error:
            self._events.cannot_start([str(error)])
            return
        self.tell(generation.places(0), point)

    def reap(self) -> list[RankProcess]:
        """As of ``LocalRanks``."""
        ended = super().reap()
        self._generations.ended(ended)
        return ended

    def _started(self, process: RankProcess) -> None:
        self._outputs.add(process.rank, process.take_pipes())
        self._events.rank_started(process)

    def seconds_left(self) -> float | None:
        """Until a rank has kept the others waiting for too long."""
        return soonest(super().seconds_left(), self._generations.seconds_left())

    def tick(self) -> None:
        """Others may have waited for a rank that has ended, or wait for one that does not come."""
        super().tick()
        self._generations.go_on()
        if not any(rank.is_running for rank in self.ranks):
            self.dismiss_spares()

    def close(self) -> None:
        """Frees the port and ends the store."""
        super().close()
        for held in (*self._held, self._store):
            if held:
                held.close()
