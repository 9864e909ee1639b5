"""The worker group whose ranks are children of the launcher: a whole job, or one of its nodes."""

from __future__ import annotations

import os
import selectors
import socket

from hora._internal.ports import port_range, reserve_port
from hora.errors import HoraError
from hora.launch.elastic.controller import ElasticController
from hora.launch.elastic.generations import Generation
from hora.launch.options.job_spec import JobSpec, NodeSpec
from hora.launch.output.streams import RankOutputs
from hora.launch.output.terminal import Terminal
from hora.launch.ranks.checkpoint_memory import CheckpointMemory
from hora.launch.ranks.environment import HostEnvironment, job_environment, terminal_variables
from hora.launch.ranks.local_ranks import HostSlots, LocalRanks
from hora.launch.ranks.rank_process import RankProcess
from hora.launch.ranks.worker_group import WorkerGroupListener
from hora.membership import native
from hora.membership.launcher_protocol import RendezvousEndpoint, new_job_id, new_job_key
from hora.membership.offers import local_address_for, offer_of_name
from hora.membership.secret_file import read_secret
from hora.membership.store import LOOPBACK, configured_interfaces, needs_store, start_store


class SingleHostGroup(LocalRanks):
    """The ``WorkerGroup`` and ``RankTransport`` for the ranks on the launcher's own host."""

    is_waiting_for_hosts = False

    def __init__(
        self,
        spec: JobSpec,
        selector: selectors.BaseSelector,
        outputs: RankOutputs,
        terminal: Terminal,
        listener: WorkerGroupListener,
        *,
        memory: CheckpointMemory | None = None,
    ) -> None:
        self._node = spec.cluster if isinstance(spec.cluster, NodeSpec) else None
        self.controller = ElasticController(
            spec.layout, self, spec.elastic, spec.start_timeout_s, sees_all_ranks=not self._node
        )
        super().__init__(selector, self.controller.handle_message, memory)
        self._spec = spec
        self._outputs = outputs
        self._terminal = terminal
        self._listener = listener
        self._master_port: socket.socket | None = None  # keeps MASTER_PORT reserved
        self._store: native.StoreServer | None = None
        self._is_restarting = False

    @property
    def is_finished(self) -> bool:
        """Whether no process is left or expected."""
        return super().is_finished and not self._is_restarting

    def start(self, attempt: int = 0) -> None:
        """Starts all ranks."""
        spec = self._spec
        node = self._node
        try:
            host, rendezvous = self._set_up_node(node) if node else self._set_up_job(attempt)
        except (HoraError, OSError) as error:
            self._listener.on_start_failed([str(error)])
            return
        inherited = {**terminal_variables(spec.size), **os.environ}
        env = job_environment(inherited, spec.settings, host)
        if failure := self.start_ranks(
            HostSlots(spec.layout, host.index, spec.own_slots),
            spec.command,
            env,
            rendezvous,
            stdin_slot=0,
            on_started=self._on_rank_started,
            attempt=attempt,
        ):
            self._listener.on_start_failed([failure])

    def begin_restart(self) -> None:
        """Terminates all ranks for another attempt."""
        self._is_restarting = True
        self.stop_attempt(self._spec.grace_s)

    def describe_restart_delay(self) -> str:
        """Describes what ``finish_restart`` must wait for. Returns "" if there is nothing."""
        return "" if self.is_stopped else "the processes of the failed attempt to exit"

    def finish_restart(self, attempt: int) -> None:
        """Starts all ranks again."""
        self._is_restarting = False
        self.controller.on_new_attempt()
        self.start(attempt)

    def cancel_restart(self) -> None:
        """Gives up the restart that has begun."""
        self._is_restarting = False
        self.kill_spares()

    def _set_up_job(self, attempt: int) -> tuple[HostEnvironment, RendezvousEndpoint]:
        spec = self._spec
        self._master_port = self._master_port or self._reserve_master_port()
        address, port = self._master_port.getsockname()[:2]
        host = HostEnvironment(spec.layout, 0, "localhost", address, port, horovod=spec.horovod)
        return host, self._open_endpoint(spec.size, new_job_id() if attempt else spec.job_id, 1)

    def _reserve_master_port(self) -> socket.socket:
        try:
            return reserve_port(port=self._spec.master_port)
        except OSError as error:
            if not self._spec.master_port:
                raise
            raise OSError(f"--master-port: {error}. Omit the option to get a free port") from None

    def _set_up_node(self, node: NodeSpec) -> tuple[HostEnvironment, RendezvousEndpoint]:
        """Starts the store on node 0. The ranks' MASTER_PORT is the port after the store's."""
        spec = self._spec
        secret = read_secret(node.secret_file)
        if node.node == 0:
            address = local_address_for(node.master_address)
            if node.master_port + 1 in port_range():  # keeps the ranks from listening there
                self._master_port = reserve_port(LOOPBACK, port=node.master_port + 1)
            self._store = start_store(
                address, node.master_port, secret.job_id, secret.key, spec.settings
            )
            store = self._store.address
            self._terminal.note(f"the store listens on {store}")
        else:
            store = offer_of_name(node.master_address, node.master_port)
        host = HostEnvironment(
            spec.layout,
            node.node,
            os.uname().nodename,
            node.master_address,
            node.master_port + 1,
            horovod=spec.horovod,
        )
        allowed = configured_interfaces({**os.environ, **spec.settings})
        return host, RendezvousEndpoint(secret.job_id, secret.key, store=store, interfaces=allowed)

    def _open_endpoint(self, size: int, job_id: str, generation: int) -> RendezvousEndpoint:
        """Opens the rendezvous endpoint of a generation. Raises HoraError or OSError."""
        settings = self._spec.settings
        key = new_job_key()
        if size == 1 or not needs_store({**os.environ, **settings}):
            return RendezvousEndpoint.on_this_host(size, job_id, key, generation)
        if self._store:
            self._store.close()
        self._store = start_store(LOOPBACK, 0, job_id, key, settings)
        return RendezvousEndpoint(job_id, key, store=self._store.address, generation=generation)

    def _on_rank_started(self, rank: RankProcess) -> None:
        self._outputs.add(rank.slot, rank.take_pipes())
        self._listener.on_rank_started(rank)

    def start_generation(self, generation: Generation) -> None:
        """Opens a rendezvous endpoint and sends every member its assignment."""
        self._listener.on_new_generation(generation.slots)
        try:
            rendezvous = self._open_endpoint(generation.size, new_job_id(), generation.number)
        except (HoraError, OSError) as error:
            self._listener.on_start_failed([str(error)])
            return
        self.assign(generation.topologies(0), rendezvous)

    def restart(self, slot: int) -> None:
        """Starts a replacement process. The job continues without it if that fails."""
        try:
            super().restart(slot)
        except OSError as error:
            self._terminal.note(f"rank {slot} could not be restarted: {error}")

    def tick(self) -> None:
        """Evicts stopped ranks, and kills the spares once all ranks have exited."""
        super().tick()
        if not self._is_restarting and not any(rank.is_running for rank in self.ranks):
            self.kill_spares()

    def close(self) -> None:
        """Releases MASTER_PORT and closes the store."""
        super().close()
        for resource in (self._master_port, self._store):
            if resource:
                resource.close()
