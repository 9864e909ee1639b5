"""The checks of all hosts before any rank starts: who answers, with what, and whether it fits."""

from __future__ import annotations

import itertools
import os
import socket
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from hora.errors import HoraError
from hora.launch.options.job_spec import LOGIN_TIMEOUT_S, JobSpec, MultiHostSpec
from hora.launch.ranks.environment import forwarded_environment, terminal_variables
from hora.launch.remote.agent_host import AgentHost, Stage
from hora.membership.launcher_protocol import new_job_id, new_job_key
from hora.membership.secret_file import VARIABLE as SECRET_FILE
from hora.membership.secret_file import read_secret
from hora.membership.store import (
    DEFAULT_ROUTE_TARGET,
    LOOPBACK,
    StoreHost,
    choose_address,
    endpoint,
    start_store,
    configured_interfaces,
    listen_on,
    resolve,
    split_endpoint,
)
from hora.version import __version__

_CHECK_LIMIT_S = 5.0


class Preflight:
    """Owns the store.

    Where it will be is settled as soon as one other host has answered. It opens when all checks are
    done; until then a socket that nobody reads keeps its place, so that trying it disturbs nobody.
    """

    def __init__(self, spec: JobSpec, agents: Sequence[AgentHost], heartbeat_timeout_s: float) -> None:
        assert isinstance(spec.where, MultiHostSpec)
        self._spec = spec
        self._ssh = spec.where.ssh
        self._check_limit_s = max(_CHECK_LIMIT_S, spec.where.ssh.connect_timeout_s)
        self._agents = agents
        self._job_id = spec.job_id
        self._key = new_job_key()
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._interfaces = configured_interfaces({**os.environ, **spec.settings})
        self._env = {**terminal_variables(spec.size), **forwarded_environment(os.environ)}
        self.meeting_point = ""  # the address of the store, where there is one
        self._probe: socket.socket | None = None
        self._store: StoreHost | None = None
        self._store_problem = ""

    def take(self, agent: AgentHost, message: dict[str, Any]) -> None:
        """Takes an agent's hello, or the outcome of its checks."""
        if message["kind"] == "hello":
            if message["hora"] != __version__:
                agent.fail(
                    f"hora {message['hora']} is installed there, but {__version__} here: "
                    f"install the same version on all hosts (there: {message['python']})"
                )
            agent.address = str(message["address"])
            agent.stage = Stage.GREETED
            agent.identity = str(message.get("identity", ""))
            self._refuse_second_name(agent)
            return
        agent.problems += [f"{agent.name}: {problem}" for problem in message["problems"]]
        agent.address, agent.port = str(message["address"]), int(message["port"])
        agent.servers = [str(server) for server in message["servers"]]
        agent.stage = Stage.CHECKED
        agent.wait(None)

    def _refuse_second_name(self, agent: AgentHost) -> None:
        """Ranks of one host that take themselves for those of two would use its network."""
        there = [one for one in self._agents if one.identity and one.is_running]
        same = [one for one in there if one.identity == agent.identity]
        if len(same) > 1:
            first, last = same[0], same[-1]
            slots = sum(one.host.slots for one in same)
            last.fail(
                f"this is the same host as {first.name}: name it once, with all that it has room "
                f"for ({first.name}:{slots})"
            )

    def go_on(self) -> None:
        """Asks agents that have answered to check their host, once it is clear where to meet."""
        usable = [agent for agent in self._agents if not agent.problems]
        if self._needs_store and not self.meeting_point and not self._store_problem:
            others = [agent for agent in usable if not agent.host.is_local]
            greeted = next((agent for agent in others if agent.stage >= Stage.GREETED), None)
            if greeted is None and others:
                return
            self._choose_meeting_point(greeted)
        for agent in usable:
            if agent.stage is Stage.GREETED:
                agent.stage = Stage.CHECKING
                agent.wait(self._check_limit_s)
                agent.send("check", **self._check_fields(agent))

    def problems(self) -> list[str]:
        """All that stands in the way, host by host."""
        found = [problem for agent in self._agents for problem in agent.problems]
        return found + [self._store_problem] * bool(self._store_problem)

    def why_late(self, agent: AgentHost) -> str:
        """Says what did not happen in time."""
        if agent.stage is Stage.CONNECTING:
            ssh = self._ssh
            return (
                f"no answer from hora there within {ssh.hello_timeout_s:g} s (--connect-timeout "
                f"{ssh.connect_timeout_s:g}, and {LOGIN_TIMEOUT_S:g} for the login, the shell and Python)"
            )
        return f"its checks did not end within {self._check_limit_s:g} s"

    def start_fields(self, agent: AgentHost) -> dict[str, Any]:
        """What an agent is told to start its ranks; with the key."""
        master = self._agents[0]
        return {
            "key": self._key,
            "job_id": self._job_id,
            "sizes": [len(one.expected) for one in self._agents],
            "index": agent.index,
            "is_late": agent.is_late,
            "name": agent.host.address,
            "master": [master.address, master.port],
            "horovod": self._spec.horovod,
            "grace_s": self._spec.grace_s,
            "servers": self._servers(),
            "servers_key": self._servers_key(),
        }

    def _servers(self) -> list[str]:
        """The parameter servers that agents start, host by host in turn."""
        rounds = itertools.zip_longest(*(agent.servers for agent in self._agents))
        return [server for servers in rounds for server in servers if server]

    def _servers_key(self) -> str:
        """For the way to parameter servers; "" where there are none."""
        return read_secret(Path(self._spec.settings[SECRET_FILE])).key if self._spec.servers else ""

    def open_store(self, note: Callable[[str], None]) -> str:
        """Called when all is well; returns what stands in the way after all, or ""."""
        if not self._probe:
            return ""
        self._probe.close()
        try:
            self._store = self._host_store()
        except HoraError as error:
            return f"{socket.gethostname()} (this host): {error}"
        hosts = "1 host" if len(self._agents) == 1 else f"{len(self._agents)} hosts"
        note(f"{hosts}; the store listens on {self._store.address}")
        return ""

    def renew(self) -> dict[str, str]:
        """Draws another id and key, and returns them; the store, if there is one, begins anew.

        Raises HoraError when it cannot.
        """
        self._job_id, self._key = new_job_id(), new_job_key()
        if self._store:
            self._store.close()
            self._store = self._host_store()
        return {"job_id": self._job_id, "key": self._key}

    def _host_store(self) -> StoreHost:
        address, port = split_endpoint(self.meeting_point)
        return start_store(address, port, self._job_id, self._key, self._spec.settings)

    def close(self) -> None:
        """Ends the store."""
        for held in (self._probe, self._store):
            if held:
                held.close()

    @property
    def _needs_store(self) -> bool:
        may_grow = self._spec.elastic is not None and self._spec.elastic.script is not None
        return len(self._agents) > 1 or may_grow

    def _choose_meeting_point(self, other: AgentHost | None) -> None:
        """Listens where the store will be, so that agents can try to get there."""
        try:
            address = self._own_address(other)
            if other and address.startswith("fe80:"):
                raise HoraError(
                    f"the way to {other.name} is link-local ({address}), an address that other "
                    "hosts cannot be told: name another network with --network-interfaces, or "
                    "start one launcher on each host (--nnodes)"
                )
            self._probe = listen_on(address, len(self._agents))
            self.meeting_point = endpoint(address, self._probe.getsockname()[1])
        except (HoraError, OSError) as error:
            self._store_problem = f"{socket.gethostname()} (this host): {error}"

    def _own_address(self, other: AgentHost | None) -> str:
        """Towards that host; None: there is none yet."""
        if other:
            towards = other.address or resolve(other.host.address)
            return choose_address(self._interfaces, towards)
        try:
            return choose_address(self._interfaces, DEFAULT_ROUTE_TARGET)
        except HoraError:
            if self._interfaces:
                raise
            return LOOPBACK  # this machine has no network

    def _check_fields(self, agent: AgentHost) -> dict[str, Any]:
        command = list(self._spec.command)
        is_python = command[0] == sys.executable
        if is_python and self._ssh.python and not agent.host.is_local:
            command[0] = self._ssh.python
        is_script = is_python and len(command) > 1 and command[1].endswith(".py")
        return {
            "command": command,
            "files": command[1:2] if is_script else [],
            "folder": os.getcwd(),
            "env": self._env,
            "settings": dict(self._spec.settings),
            "store": self.meeting_point,
            "interfaces": self._interfaces,
            "is_first": agent.index == 0,
            "servers": self._spec.servers_on_host(agent.index),
            "silence_s": self._heartbeat_timeout_s,
        }
