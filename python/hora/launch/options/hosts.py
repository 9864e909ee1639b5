"""Where ranks may run, as Horovod's users say it: ``-H h1:2,h2:2`` or a file of such lines."""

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
from hora.launch.options.host_sheet import normalize_lines, without_comment
from hora.launch.options.hostfile import parse_host, reject_heading

_RESOLVER_LIMIT_S = 3.0


@dataclass(frozen=True)
class Host:
    """A host and how many ranks it has room for; ``is_local``: it is this one.

    ``srun``: the words that start a command there, instead of ssh.
    """

    name: str
    slots: int
    is_local: bool = False
    srun: tuple[str, ...] = ()

    @property
    def address(self) -> str:
        """The name without user and brackets."""
        return self.name.rpartition("@")[2].strip("[]")


def read_hosts(hosts: str | None, hostfile: str | None) -> tuple[Host, ...]:
    """The hosts in their order, each once; () when neither was given.

    ``hosts`` is ``HOST[:N],…``; ``hostfile`` names a file of lines ``HOST [slots=N]`` or
    ``HOST:N``, with # comments. Raises UsageError that names the flag, or the file and line.
    """
    if hosts is not None and hostfile is not None:
        raise UsageError("give either --hosts or --hostfile, not both")
    if hosts is not None:
        return _each_once(_host("--hosts", word.strip()) for word in hosts.split(","))
    if hostfile is None:
        return ()
    try:
        text = read_text(Path(hostfile), with_unknown=True)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"--hostfile {hostfile}: {reason}") from None
    if found := _parse_hosts(text, hostfile):
        return found
    raise UsageError(f"--hostfile {hostfile}: it names no host")


@dataclass(frozen=True)
class HostScript:
    """A program that prints the hosts there are, as a hostfile has them.

    ``slots`` is how many ranks a host has room for that comes without a number.
    """

    path: str
    slots: int = 1

    def wait_for(self, ranks: int, limit_s: float) -> tuple[Host, ...]:
        """Asks until there is room for so many. Raises UsageError."""
        deadline = time.monotonic() + limit_s
        said = False
        while True:
            hosts = self.ask()
            room = sum(host.slots for host in hosts)
            if room >= ranks:
                return hosts
            what = f"the hosts of {self.path} have room for {room} of at least {ranks} ranks"
            if time.monotonic() > deadline:
                raise UsageError(f"{what}, after {limit_s:g} s (--elastic-timeout)")
            if not said:
                print(f"hora: {what}: waiting for more", file=sys.stderr)
                said = True
            time.sleep(1)

    def ask(self, limit_s: float = 60.0) -> tuple[Host, ...]:
        """Runs it and waits for its answer. Raises UsageError."""
        where = f"--host-discovery-script {self.path}"
        try:
            done = subprocess.run(
                [self.path], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, timeout=limit_s,
                check=True,
            )  # fmt: skip
        except OSError as error:
            raise UsageError(f"{where}: {error.strerror}") from None
        except subprocess.TimeoutExpired:
            raise UsageError(f"{where}: it did not end within {limit_s:g} s") from None
        except subprocess.CalledProcessError as error:
            raise UsageError(f"{where}: it ended with code {error.returncode}") from None
        return self.parse_output(done.stdout)

    def parse_output(self, output: bytes) -> tuple[Host, ...]:
        """What the script has printed; perhaps no host. Raises UsageError."""
        return _parse_hosts(output.decode(errors="replace"), "its output", self.slots)


def _parse_hosts(text: str, source: str, slots: int = 1) -> tuple[Host, ...]:
    lines = enumerate(text.split("\n"), 1)
    entries = normalize_lines([(f"{source}:{at}", without_comment(line)) for at, line in lines])
    if len(entries) > 1:
        reject_heading(*entries[0])
    return _each_once(_host(where, line, slots) for where, line in entries)


def _host(where: str, text: str, slots: int = 1) -> Host:
    return Host(*parse_host(where, text, slots))


def _each_once(hosts: Iterable[Host]) -> tuple[Host, ...]:
    """Adds up what is said about the same host; all names of this host are one."""
    named: dict[str, int] = {}
    for host in hosts:
        named[host.name] = named.get(host.name, 0) + host.slots
    here = _names_of_this_host(list(named))
    found: dict[str, Host] = {}
    for name, slots in named.items():
        is_local = name in here
        known = found.get("" if is_local else name, Host(name, 0, is_local))
        found["" if is_local else name] = replace(known, slots=known.slots + slots)
    return tuple(found.values())


def _names_of_this_host(names: Sequence[str]) -> set[str]:
    """Asks about all names at once, since each one may wait for a resolver; not for ever."""
    here: set[str] = set()

    def ask(name: str) -> None:
        if is_this_host(name):
            here.add(name)

    threads = [threading.Thread(target=ask, args=(name,), daemon=True) for name in names]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + _RESOLVER_LIMIT_S
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    return set(here)


def is_this_host(name: str) -> bool:
    """Whether the name, or one of its addresses, is this host's.

    A name that only ssh knows is another host. May block in the resolver for a name that is neither
    this host's own nor a number.
    """
    if "@" in name:
        return False  # perhaps as another user
    bare = name.strip("[]")
    own = socket.gethostname()
    if bare in {"localhost", "127.0.0.1", "::1", own, own.split(".")[0]}:
        return True
    try:
        found = socket.getaddrinfo(bare, None, type=socket.SOCK_STREAM)
    except OSError:
        return False
    return any(_is_own(str(entry[4][0])) for entry in found)


def _is_own(address: str) -> bool:
    bare = address.partition("%")[0]
    if ip_address(bare).is_loopback:
        return True
    psutil: Any = importlib.import_module("psutil")
    # Not by trying to bind it: some machines may bind addresses that they do not have (yet).
    own = (info.address for infos in psutil.net_if_addrs().values() for info in infos)
    return bare in {name.partition("%")[0] for name in own}
