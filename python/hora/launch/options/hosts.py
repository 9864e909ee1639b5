"""The hosts of a job, from ``-H h1:2,h2:2``, a hostfile or a discovery script."""

from __future__ import annotations

import importlib
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from hora._internal.text_decoding import read_text
from hora.errors import UsageError
from hora.launch.options.hostfile import (
    normalize_lines,
    parse_host,
    reject_heading,
    without_comment,
)

_RESOLVER_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class Host:
    """A host and its slots, the maximum number of ranks on it.

    ``srun`` is the argv prefix that runs a command on a Slurm node. It is empty for ssh.
    ``advertise`` and ``rack`` are HORA_ADVERTISE_ADDRESS and HORA_RACK from the list of hosts.
    """

    name: str
    slots: int
    is_local: bool = False
    srun: tuple[str, ...] = ()
    advertise: str = ""
    rack: str = ""

    @property
    def address(self) -> str:
        """The name without user and brackets."""
        return self.name.rpartition("@")[2].strip("[]")


def read_hosts(hosts: str | None, hostfile: str | None) -> tuple[Host, ...]:
    """Returns the hosts in order and without duplicates, or () if both arguments are None.

    ``hosts`` is ``HOST[:N],…``; ``hostfile`` names a file of lines ``HOST [slots=N]`` or
    ``HOST:N``, with # comments. Raises UsageError that names the flag, or the file and line.
    """
    if hosts is not None and hostfile is not None:
        raise UsageError("give either --hosts or --hostfile, not both")
    if hosts is not None:
        return _merge_duplicates(_host("--hosts", entry.strip()) for entry in hosts.split(","))
    if hostfile is None:
        return ()
    try:
        text = read_text(Path(hostfile), with_unknown=True)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"--hostfile {hostfile}: {reason}") from None
    if found := _parse_hosts(text, hostfile):
        return found
    raise UsageError(f"--hostfile {hostfile}: the file lists no host")


@dataclass(frozen=True)
class HostScript:
    """A program that prints the available hosts in hostfile format.

    ``slots`` is the default for a host that is listed without a number.
    """

    path: str
    slots: int = 1

    def wait_for(self, ranks: int, timeout_s: float) -> tuple[Host, ...]:
        """Runs the script every second until the hosts have ``ranks`` slots. Raises UsageError."""
        deadline = time.monotonic() + timeout_s
        has_printed = False
        while True:
            hosts = self.ask()
            available = sum(host.slots for host in hosts)
            if available >= ranks:
                return hosts
            status = f"the hosts of {self.path} have {available} of the {ranks} required slots"
            if time.monotonic() > deadline:
                raise UsageError(f"timed out after {timeout_s:g} s (--elastic-timeout): {status}")
            if not has_printed:
                print(f"hora: {status}: waiting for more", file=sys.stderr)
                has_printed = True
            time.sleep(1)

    def ask(self, timeout_s: float = 60.0) -> tuple[Host, ...]:
        """Runs the script once and returns the hosts. Raises UsageError."""
        location = f"--host-discovery-script {self.path}"
        try:
            result = subprocess.run(
                [self.path], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, timeout=timeout_s,
                check=True,
            )  # fmt: skip
        except OSError as error:
            raise UsageError(f"{location}: {error.strerror}") from None
        except subprocess.TimeoutExpired:
            raise UsageError(f"{location}: timed out after {timeout_s:g} s") from None
        except subprocess.CalledProcessError as error:
            raise UsageError(f"{location}: exited with code {error.returncode}") from None
        return self.parse_output(result.stdout)

    def parse_output(self, output: bytes) -> tuple[Host, ...]:
        """Returns the hosts in the script's output, possibly none. Raises UsageError."""
        return _parse_hosts(output.decode(errors="replace"), "its output", self.slots)


def _parse_hosts(text: str, source: str, slots: int = 1) -> tuple[Host, ...]:
    lines = enumerate(text.split("\n"), 1)
    entries = normalize_lines([(f"{source}:{at}", without_comment(line)) for at, line in lines])
    if len(entries) > 1:
        reject_heading(*entries[0])
    return _merge_duplicates(_host(location, line, slots) for location, line in entries)


def _host(location: str, text: str, slots: int = 1) -> Host:
    name, slots, advertise, rack = parse_host(location, text, slots)
    return Host(name, slots, advertise=advertise, rack=rack)


def _merge_duplicates(hosts: Iterable[Host]) -> tuple[Host, ...]:
    """Adds up the slots of repeated hosts. All names of the local host count as one host."""
    listed = list(hosts)
    local = _local_names(list({host.name for host in listed}))
    found: dict[str, Host] = {}
    for host in listed:
        key = "" if host.name in local else host.name
        known = found.get(key, Host(host.name, 0, is_local=not key))
        advertise = known.advertise or host.advertise
        if known.rack and host.rack and known.rack != host.rack:
            raise UsageError(
                f"the host {host.name} is listed with rack={known.rack} and with rack={host.rack}; "
                "keep one of them"
            )
        slots, rack = known.slots + host.slots, known.rack or host.rack
        found[key] = replace(known, slots=slots, advertise=advertise, rack=rack)
    return tuple(found.values())


def _local_names(names: Sequence[str]) -> set[str]:
    """Returns the names that refer to this host. Resolves them in parallel, with a timeout."""
    local: set[str] = set()

    def check(name: str) -> None:
        if is_this_host(name):
            local.add(name)

    threads = [threading.Thread(target=check, args=(name,), daemon=True) for name in names]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + _RESOLVER_TIMEOUT_S
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return set(local)


def is_this_host(name: str) -> bool:
    """Returns whether the name, or one of its addresses, belongs to this host.

    A name that only ssh can resolve counts as remote. May block on name resolution.
    """
    if "@" in name:
        return False  # the ranks may have to run as another user
    bare = name.strip("[]")
    own = socket.gethostname()
    if bare in {"localhost", "127.0.0.1", "::1", own, own.split(".")[0]}:
        return True
    try:
        found = socket.getaddrinfo(bare, None, type=socket.SOCK_STREAM)
    except OSError:
        return False
    return any(_is_local_address(str(entry[4][0])) for entry in found)


def _is_local_address(address: str) -> bool:
    bare = address.partition("%")[0]
    if ip_address(bare).is_loopback:
        return True
    psutil: Any = importlib.import_module("psutil")
    # Do not test with bind(): some machines allow binding addresses that they do not have.
    own = (info.address for infos in psutil.net_if_addrs().values() for info in infos)
    return bare in {name.partition("%")[0] for name in own}
