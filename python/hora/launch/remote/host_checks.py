"""The checks that an agent runs on its host before any rank starts."""

from __future__ import annotations

import os
import shutil
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hora._internal.ports import listen_on, reserve_port
from hora.errors import HoraError
from hora.membership.store import choose_address, endpoint, split_endpoint

_RETRY_INTERVAL_S = 0.2
_PROBE_BACKLOG = 256


@dataclass
class HostCheckResult:
    """The errors of a host, the ``address`` that the job uses on it, and its reserved ports.

    ``port`` reserves MASTER_PORT on the first host. ``servers`` reserve parameter server ports.
    In an elastic job, ``probe_listener`` answers the connectivity probes of other agents, and
    ``store_port`` is reserved in case the store moves to this host.
    """

    errors: list[str] = field(default_factory=list)
    address: str = "127.0.0.1"
    port: socket.socket | None = None
    servers: list[socket.socket] = field(default_factory=list)
    probe_listener: socket.socket | None = None
    store_port: socket.socket | None = None

    @property
    def port_number(self) -> int:
        """The reserved MASTER_PORT, or 0 if there is none."""
        return int(self.port.getsockname()[1]) if self.port else 0

    @property
    def server_addresses(self) -> list[str]:
        """The addresses on which this host's parameter servers will listen."""
        return [address_of(reserved) for reserved in self.servers]


def address_of(bound: socket.socket | None) -> str:
    """Returns the "ip:port" of a socket, or "" for None."""
    return endpoint(*bound.getsockname()[:2]) if bound else ""


def host_identity() -> str:
    """Returns a string that is equal for all agents on one host, or "" if it is unavailable.

    A container with its own network or pid namespace counts as a separate host, and so does the
    same machine under another user.
    """
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        spaces = [os.stat(f"/proc/self/ns/{kind}").st_ino for kind in ("net", "pid")]
    except OSError:
        return ""
    return "/".join(map(str, (boot, *spaces, os.geteuid())))


def check_host(fields: Mapping[str, Any]) -> HostCheckResult:
    """Changes to the job's directory and runs all checks. May block for the start timeout."""
    result = HostCheckResult()
    _check_command(fields, result.errors)
    if fields["store"]:
        try:
            _check_network(fields["interfaces"], fields["store"], fields["timeout_s"], result)
        except HoraError as error:
            result.errors.append(str(error))
    if not result.errors:
        try:
            result.port = reserve_port(result.address) if fields["is_first"] else None
            result.servers = [reserve_port(result.address) for _ in range(fields["servers"])]
            if fields["store"] and fields["is_elastic"]:
                result.probe_listener = listen_on(result.address, _PROBE_BACKLOG)
                result.probe_listener.setblocking(False)
                result.store_port = reserve_port(result.address)
        except OSError as error:
            result.errors.append(f"no port is free on {result.address}: {error.strerror}")
    return result


def _check_command(fields: Mapping[str, Any], errors: list[str]) -> None:
    folder = fields["folder"]
    try:
        os.chdir(folder)
    except OSError as error:
        errors.append(f"working folder {folder}: {error.strerror}")
        return
    environ = {**os.environ, **fields["env"], **fields["settings"]}
    program = fields["command"][0]
    if not shutil.which(program, path=environ.get("PATH")):
        searched = "" if "/" in program else f" on PATH={environ.get('PATH', '')}"
        hint = " (--remote-python names another interpreter)" if "python" in program else ""
        errors.append(f"there is no command {program!r}{searched}{hint}")
    errors += [
        f"there is no file {name!r} (looked in {folder})"
        for name in fields["files"]
        if not os.path.isfile(name)
    ]


def _check_network(
    interfaces: list[str], store: str, timeout_s: float, result: HostCheckResult
) -> None:
    """Selects the local address and connects to the store. Raises HoraError if no address fits."""
    address, port = split_endpoint(store)
    result.address = choose_address(interfaces, address)
    if reason := _connect((address, port), result.address, timeout_s):
        result.errors.append(
            f"the store at {store} cannot be reached from {result.address}: {reason} "
            "(check the firewall, or choose another network with --network-interfaces)"
        )


def _connect(target: tuple[str, int], source: str, timeout_s: float) -> str:
    """Returns why ``target`` accepts no connection, or "". Retries while it is unreachable."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            attempt_s = max(_RETRY_INTERVAL_S, deadline - time.monotonic())
            socket.create_connection(target, attempt_s, (source, 0)).close()
            return ""
        except OSError as error:
            if isinstance(error, ConnectionRefusedError) or time.monotonic() >= deadline:
                return error.strerror or f"no answer within {timeout_s:g} s"
        time.sleep(_RETRY_INTERVAL_S)
