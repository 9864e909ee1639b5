"""The checks that an agent runs on its host before any rank starts."""

from __future__ import annotations

import os
import shutil
import socket
from dataclasses import dataclass, field
from pathlib import Path

from hora._internal.ports import reserve_port
from hora.errors import HoraError
from hora.launch.options.host_warnings import rack_in_list
from hora.launch.ranks.exported_variables import describe_conflicts
from hora.launch.remote.agent_messages import Check, Checked, Offers
from hora.launch.remote.script_check import file_digests
from hora.membership.offers import Listeners, candidates, offer_of, reach
from hora.membership.store import LOOPBACK, RACKS, choose_address, endpoint, split_endpoint


@dataclass
class HostCheckResult:
    """The errors of a host, the ``address`` that the job uses on it, and its reserved ports.

    ``port`` reserves MASTER_PORT on the first host. ``servers`` reserve parameter server ports.
    In an elastic job, ``probe_listeners`` answer the connectivity probes of other agents, and
    ``store_port`` is reserved in case the store moves to this host. ``store_host`` is the IP
    address at which this host has reached the store. ``digests`` identify the host's scripts.
    """

    errors: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    digests: dict[str, str] = field(default_factory=dict)
    address: str = "127.0.0.1"
    port: socket.socket | None = None
    servers: list[socket.socket] = field(default_factory=list)
    probe_listeners: Listeners | None = None
    store_port: socket.socket | None = None
    store_host: str = ""

    def to_message(self) -> Checked:
        """Returns the report for the launcher, which includes where this host will listen."""
        offers = Offers(
            master=offer_of(address_of(self.port)) if self.port else "",
            servers=[offer_of(address) for address in self.server_addresses],
            probe=self.probe_listeners.offer if self.probe_listeners else "",
            store=offer_of(address_of(self.store_port)) if self.store_port else "",
        )
        return Checked(self.errors, self.warnings, self.digests, offers)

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


def check_host(check: Check) -> HostCheckResult:
    """Changes to the job's directory and runs all checks. May block for the start timeout."""
    result = HostCheckResult()
    _check_command(check, result.errors)
    if not result.errors:
        result.digests = file_digests(check.scripts)
        result.warnings = describe_conflicts(check.variables.exported, os.environ)
    if check.store:
        try:
            if racks := {**os.environ, **check.variables.overrides}.get(RACKS):
                rack_in_list(socket.gethostname(), racks)
            _check_network(check.interfaces, check.store, check.timeout_s, result)
        except HoraError as error:
            result.errors.append(str(error))
    if not result.errors:
        try:
            result.port = reserve_port(result.address) if check.is_first else None
            result.servers = [reserve_port(result.address) for _ in range(check.servers)]
            if check.store and check.is_elastic:
                result.probe_listeners = Listeners(result.address)
                result.store_port = reserve_port(result.address)
        except (HoraError, OSError) as error:
            result.errors.append(f"cannot listen on {result.address}: {error}")
    return result


def _check_command(check: Check, errors: list[str]) -> None:
    folder = check.folder
    try:
        os.chdir(folder)
    except OSError as error:
        errors.append(f"working folder {folder}: {error.strerror}")
        return
    environ = {**os.environ, **check.variables.overrides}
    program = check.command[0]
    if not shutil.which(program, path=environ.get("PATH")):
        searched = "" if "/" in program else f" on PATH={environ.get('PATH', '')}"
        hint = " (--remote-python names another interpreter)" if "python" in program else ""
        errors.append(f"there is no command {program!r}{searched}{hint}")
    errors += [
        f"there is no file {name!r} (looked in {folder})"
        for name in check.required_files
        if not os.path.isfile(name)
    ]


def _check_network(
    interfaces: list[str], store: str, timeout_s: float, result: HostCheckResult
) -> None:
    """Connects to the store and selects the local address. Raises HoraError."""
    if interfaces:
        choose_address(interfaces, LOOPBACK)  # reports an unknown interface without a delay
    candidates(store)  # reports an invalid advertised address
    try:
        result.store_host = split_endpoint(reach(store, timeout_s))[0]
    except HoraError as error:
        raise HoraError(
            f"the store cannot be reached at {error}. Open a range of ports in the firewall and "
            "pass it as --port-range, or choose another network with --network-interfaces"
        ) from None
    result.address = choose_address(interfaces, result.store_host)
