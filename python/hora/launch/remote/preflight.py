"""The launcher's side of the checks that all hosts pass before any rank starts."""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
from collections.abc import Callable, Sequence
from pathlib import Path

from hora.errors import HoraError
from hora.launch.options.hosts import Host
from hora.launch.options.job_spec import LOGIN_TIMEOUT_S, JobSpec, MultiHostSpec
from hora.launch.options.python_command import with_interpreter
from hora.launch.options.slurm_allocation import gpu_requests
from hora.launch.ranks.environment import forwarded_environment, terminal_variables
from hora.launch.ranks.exported_variables import exported_variables
from hora.launch.ranks.signals import is_in_slurm_job
from hora.launch.remote import agent_messages as messages
from hora.launch.remote.agent_host import AgentHost, Stage
from hora.launch.remote.agent_protocol import HeartbeatTimeouts
from hora.launch.remote.script_check import (
    ScriptVersions,
    file_digests,
    required_files,
    scripts_of,
)
from hora.membership import native
from hora.membership.launcher_protocol import RendezvousEndpoint, new_job_id, new_job_key
from hora.membership.offers import Listeners, server_address
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    ADVERTISE_ADDRESS,
    DEFAULT_ROUTE_TARGET,
    LOOPBACK,
    RACK,
    configured_interfaces,
    split_endpoint,
    start_store,
)
from hora.version import __version__

_CHECK_MARGIN_S = 5.0  # lets an agent report that its own connection has timed out


class Preflight:
    """Runs the host checks, and owns the store and the job key.

    The store's address is chosen when the first remote host replies, but the store opens only after
    all checks. Until then placeholder sockets listen there, for agents to test their connection.
    An elastic job moves the store to an agent if the ranks can no longer reach this host.
    """

    def __init__(
        self, spec: JobSpec, agents: Sequence[AgentHost], heartbeats: HeartbeatTimeouts
    ) -> None:
        assert isinstance(spec.cluster, MultiHostSpec)
        self._spec = spec
        self._ssh = spec.cluster.ssh
        self._check_timeout_s = max(
            spec.start_timeout_s + _CHECK_MARGIN_S, self._ssh.connect_timeout_s
        )
        self._agents = agents
        self._needs_store = len(agents) > 1 or bool(spec.elastic and spec.elastic.script)
        self._job_id = spec.job_id
        self._key = new_job_key()
        self._heartbeats = heartbeats
        self._interfaces = configured_interfaces({**os.environ, **spec.settings})
        self._forwarded = {**terminal_variables(spec.size), **forwarded_environment(os.environ)}
        self._exported = exported_variables(os.environ, spec.settings, spec.horovod)
        self._required_files = required_files(spec.command)
        self._scripts = scripts_of(spec.command)
        self._script_versions = ScriptVersions()
        self._script_versions.compare(socket.gethostname(), file_digests(self._scripts))
        self._warnings: dict[str, list[AgentHost]] = {}  # the hosts of each unprinted warning
        self._store_address = ""  # empty until it is chosen
        self._placeholder: Listeners | None = None  # also reserves the port between generations
        self._store: native.StoreServer | None = None
        self._store_error = ""
        self.store_host: AgentHost | None = None  # None: the launcher runs the store

    def on_hello(self, agent: AgentHost, hello: messages.Hello) -> None:
        """Rejects a host that has another version of hora, or that the job already uses."""
        if hello.hora != __version__:
            agent.fail(
                f"hora {hello.hora} is installed there, but {__version__} here: "
                f"install the same version on all hosts (there: {hello.python})"
            )
        agent.on_hello(hello)
        self._reject_duplicate_host(agent)

    def on_checked(self, agent: AgentHost, result: messages.Checked) -> None:
        """Records the result of a host's checks, and compares its scripts."""
        agent.on_checked(result)
        differences = self._script_versions.compare(agent.name, result.digests)
        for warning in (*differences, *result.warnings):
            self._warnings.setdefault(warning, []).append(agent)

    def _reject_duplicate_host(self, agent: AgentHost) -> None:
        """Rejects a host listed under two names, whose ranks would not share memory."""
        identified = [other for other in self._agents if other.identity and other.is_running]
        same = [other for other in identified if other.identity == agent.identity]
        if len(same) > 1:
            first, last = same[0], same[-1]
            slots = sum(other.host.slots for other in same)
            last.fail(
                f"this is the same host as {first.name}: name it once, with all its slots "
                f"({first.name}:{slots})"
            )

    def advance(self) -> None:
        """Asks the connected agents to check their hosts, once the store's address is known."""
        usable = [agent for agent in self._agents if not agent.errors]
        if self._needs_store and not self._store_address and not self._store_error:
            others = [agent for agent in usable if not agent.host.is_local]
            connected = next((agent for agent in others if agent.stage >= Stage.CONNECTED), None)
            if connected is None and others:
                return
            self._choose_store_address(connected)
        for agent in usable:
            if agent.stage is Stage.CONNECTED:
                agent.check(self._check_message(agent), self._check_timeout_s)

    def errors(self) -> list[str]:
        """Returns the errors of all hosts and of the store."""
        errors = [error for agent in self._agents for error in agent.errors]
        if self._store_error:
            errors.append(self._store_error)
        return errors

    def take_warnings(self) -> list[str]:
        """Returns the warnings since the last call. Hosts with the same warning share one line."""
        lines = []
        for warning, agents in self._warnings.items():
            names = [agent.name for agent in sorted(agents, key=lambda agent: agent.index)]
            lines.append(f"{', '.join(names)}: {warning}")
        self._warnings = {}
        return lines

    def describe_timeout(self, agent: AgentHost) -> str:
        """Describes the stage in which a host has timed out."""
        if agent.stage is Stage.CONNECTING:
            ssh = self._ssh
            # srun prints why it waits to start a step.
            reasons = agent.link.stderr_lines()[-1:] if agent.link and agent.host.srun else []
            return (
                f"no answer from hora there within {ssh.hello_timeout_s:g} s "
                f"(--connect-timeout {ssh.connect_timeout_s:g}, and {LOGIN_TIMEOUT_S:g} for the "
                f"login, the shell and Python){''.join(f': {each}' for each in reasons)}"
            )
        return f"its checks timed out after {self._check_timeout_s:g} s"

    def start_message(self, agent: AgentHost, attempt: int, expected_ranks: int) -> messages.Start:
        """Returns the request to start the ranks of a host, which includes the job key."""
        placement = messages.Placement(
            name=agent.host.address,
            index=agent.index,
            slots=agent.slots,
            sizes=[len(other.slots) for other in self._agents],
            is_late=agent.is_late,
            expected_ranks=expected_ranks,
        )
        return messages.Start(
            attempt=attempt,
            placement=placement,
            key=self.job_key,
            master=self._agents[0].offers.master,
            horovod=self._spec.horovod,
            grace_s=self._spec.grace_s,
            is_in_slurm_job=is_in_slurm_job(),
            servers=self._servers(),
            servers_key=self._servers_key(),
        )

    def _servers(self) -> list[str]:
        """Returns the addresses of the agents' parameter servers, round-robin over the hosts."""
        rounds = itertools.zip_longest(*(agent.offers.servers for agent in self._agents))
        return [server for servers in rounds for server in servers if server]

    def _servers_key(self) -> str:
        """Returns the key of the parameter servers, or "" if the job has none."""
        return read_secret(Path(self._spec.settings[SECRET_FILE])).key if self._spec.servers else ""

    def open_store(self, note: Callable[[str], None]) -> list[str]:
        """Replaces the placeholder, if there is one, with the store. Returns the errors."""
        if not self._placeholder:
            return []
        self._placeholder.stop_listening()
        try:
            self._store = self._start_store()
        except HoraError as error:
            return [f"{socket.gethostname()} (this host): {error}"]
        hosts = "1 host" if len(self._agents) == 1 else f"{len(self._agents)} hosts"
        note(f"{hosts}; the store listens on {self._store.address}")
        return []

    @property
    def job_key(self) -> messages.JobKey:
        """The id and the key of the current generation."""
        return messages.JobKey(self._job_id, self._key)

    @property
    def store_address(self) -> str:
        """The offer of the store, or "" if the job has none."""
        return self.store_host.offers.store if self.store_host else self._store_address

    @property
    def store_endpoint(self) -> RendezvousEndpoint | None:
        """The endpoint of the current generation, or None if the launcher runs no store."""
        if self._store is None:
            return None
        return RendezvousEndpoint(self._job_id, self._key, store=self._store_address)

    def renew_store(self, hosts: Sequence[AgentHost]) -> None:
        """Prepares the store for a generation on ``hosts``, with a new job id and key.

        Raises HoraError.
        """
        self._job_id = new_job_id()
        self._key = new_job_key()
        if self._store:
            self._store.close()
            self._store = None
        if self.store_host and self.store_host not in hosts:
            self.store_host = hosts[0]
        if self._store_address and not self.store_host:
            try:
                self._store = self._start_store()
            except HoraError:  # this host may have lost its address
                remote = [host for host in hosts if host.offers.store and not host.host.is_local]
                if not remote:
                    raise
                self.store_host = remote[0]

    def move_store(self, host: AgentHost) -> None:
        """Lets ``host`` run the store from the next generation on."""
        self.store_host = host

    def on_agent_exited(self) -> None:
        """Takes the store back once no agent is left, because new hosts check against it."""
        if self.store_host and not any(a.is_used and a.offers.store for a in self._agents):
            self.store_host = None
            with contextlib.suppress(HoraError):  # the checks then report the unreachable store
                self._store = self._store or self._start_store()

    def _start_store(self) -> native.StoreServer:
        assert self._placeholder
        address, port = split_endpoint(self._placeholder.address)
        store = start_store(address, port, self._job_id, self._key, self._spec.settings)
        self._store_address = store.address
        return store

    def close(self) -> None:
        """Closes the store."""
        for resource in (self._placeholder, self._store):
            if resource:
                resource.close()

    def _choose_store_address(self, other: AgentHost | None) -> None:
        """Listens on the store's future address, so that agents can test their connection."""
        try:
            address = self._local_address(other)
            if other and address.startswith("fe80:"):
                raise HoraError(
                    f"the route to {other.name} is link-local ({address}), and other hosts cannot "
                    "use such an address: name another network with --network-interfaces, or "
                    "start one launcher on each host (--nnodes)"
                )
            self._placeholder = Listeners(address)
            self._store_address = self._placeholder.offer
        except (HoraError, OSError) as error:
            self._store_error = f"{socket.gethostname()} (this host): {error}"

    def _local_address(self, other: AgentHost | None) -> str:
        """Returns the local address on the route to ``other``, or on the default route if None."""
        if other:
            return server_address(other.host.advertise or other.address or other.host.address)
        try:
            return server_address(DEFAULT_ROUTE_TARGET)
        except HoraError:
            if self._interfaces:
                raise
            return LOOPBACK  # this machine has no network

    def _address_to_check(self) -> str:
        """Returns where a new host must connect. A moved store is open only during a generation."""
        probes = (a.offers.probe for a in self._agents if a.is_used and a.offers.probe)
        return next(probes, self._store_address) if self.store_host else self._store_address

    def _settings_for(self, host: Host) -> dict[str, str]:
        """Returns the job's settings, with the address and rack of ``host`` for this host's."""
        if host.is_local:
            return dict(self._spec.local_settings)
        settings = {name: v for name, v in self._spec.settings.items() if name != ADVERTISE_ADDRESS}
        for name, value in ((ADVERTISE_ADDRESS, host.advertise), (RACK, host.rack)):
            # srun passes on the launcher's environment.
            if value or (host.srun and name not in settings):
                settings[name] = value
        return settings

    def _check_message(self, agent: AgentHost) -> messages.Check:
        command = list(self._spec.command)
        if self._ssh.python and not agent.host.is_local:
            command = with_interpreter(command, self._ssh.python)
        exported = {} if agent.host.is_local else self._exported
        forwarded = dict(self._forwarded)
        if agent.host.srun:
            exported = gpu_requests(os.environ)
            forwarded.pop("CUDA_VISIBLE_DEVICES", None)  # srun has set it for that node
        variables = messages.Variables(
            exported=exported,
            forwarded=forwarded,
            settings=self._settings_for(agent.host),
        )
        return messages.Check(
            command=command,
            folder=os.getcwd(),
            required_files=self._required_files,
            scripts=self._scripts,
            variables=variables,
            store=self._address_to_check(),
            interfaces=list(self._interfaces),
            timeout_s=self._spec.start_timeout_s,
            heartbeats=self._heartbeats,
            is_elastic=self._spec.elastic is not None,
            is_first=agent.index == 0,
            servers=self._spec.servers_on_host(agent.index),
        )
