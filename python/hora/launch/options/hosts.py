"""The hosts of a job, from ``-H h1:2,h2:2``, a hostfile or a discovery script."""

from __future__ import annotations

import importlib
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Any

from hora._internal.message_text import escape
from hora._internal.text_decoding import decode
from hora.errors import UsageError, reraising
from hora.launch.options.hostfile import Entry, parse_host, split_entries

MAX_LIST_BYTES = 1 << 20  # of a hostfile, and of the output of a discovery script
_RESOLVER_TIMEOUT_S = 3.0
_MAX_RESOLVER_THREADS = 256
_SEVERAL_HOSTS = re.compile(r"[\w.@-]+(:\d+)?( +(?!\d+$)[\w.@-]+(:\d+)?)+")
_SHELL_EXIT_CODES = {126: " (not executable; use chmod +x)", 127: " (command not found)"}


@dataclass(frozen=True)
class Host:
    """A host and its slots, the maximum number of ranks on it.

    ``srun`` is the argv prefix that runs a command on a Slurm node. It is empty for ssh.
    ``advertise`` and ``rack`` are HORA_ADVERTISE_ADDRESS and HORA_RACK from the list of hosts.
    ``ignored`` describes the parts of the host's line that have no effect.
    """

    name: str
    slots: int
    is_local: bool = False
    srun: tuple[str, ...] = ()
    advertise: str = ""
    rack: str = ""
    ignored: tuple[str, ...] = field(default=(), compare=False)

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
        return _merge_duplicates(_host_of_option(each.strip()) for each in hosts.split(","))
    if hostfile is None:
        return ()
    try:
        with open(hostfile, "rb") as file:
            text = _decode(file.read(MAX_LIST_BYTES + 1))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError(f"--hostfile {hostfile}: {reason}") from None
    if found := _merge_duplicates(map(_host, split_entries(text, hostfile))):
        return found
    raise UsageError(f"--hostfile {hostfile}: the file lists no host")


@dataclass(frozen=True)
class HostScript:
    """A shell command that prints the available hosts in hostfile format.

    ``slots`` is the default for a host that is listed without a number.
    """

    command: str
    slots: int = 1

    def wait_for(self, ranks: int, timeout_s: float) -> tuple[Host, ...]:
        """Runs the script every second until the hosts have ``ranks`` slots. Raises UsageError."""
        deadline = time.monotonic() + timeout_s
        has_printed = False
        name = escape(self.command)
        while True:
            hosts = self.ask()
            available = sum(host.slots for host in hosts)
            if available >= ranks:
                return hosts
            status = f"the hosts of {name} have {available} of the {ranks} required slots"
            if time.monotonic() > deadline:
                raise UsageError(f"timed out after {timeout_s:g} s (--elastic-timeout): {status}")
            if not has_printed:
                print(f"hora: {status}: waiting for more", file=sys.stderr)
                has_printed = True
            time.sleep(1)

    @property
    def label(self) -> str:
        """The prefix of messages about the script."""
        return f"--host-discovery-script {escape(self.command)}"

    def start(self, **options: Any) -> subprocess.Popen[bytes]:
        """Starts the script in its own session, with a non-blocking stdout. Raises OSError."""
        process = subprocess.Popen(
            ["/bin/sh", "-c", self.command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            start_new_session=True,
            **options,
        )
        assert process.stdout
        os.set_blocking(process.stdout.fileno(), False)
        return process

    def ask(self, timeout_s: float = 60.0) -> tuple[Host, ...]:
        """Runs the script once and returns the hosts. Raises UsageError."""
        deadline = time.monotonic() + timeout_s
        output = bytearray()
        with reraising((OSError, UsageError), UsageError, f"{self.label}: "):
            with self.start() as process:
                try:
                    # A process that the script leaves behind may keep the pipe open.
                    while process.poll() is None and read_output(process, output):
                        if time.monotonic() > deadline:
                            raise UsageError(f"timed out after {timeout_s:g} s")
                        time.sleep(0.01)
                    read_output(process, output)
                finally:
                    if process.returncode is None:
                        os.killpg(process.pid, signal.SIGKILL)
            return self.parse_output(bytes(output), process.returncode)

    def parse_output(self, output: bytes, exit_code: int = 0) -> tuple[Host, ...]:
        """Returns the hosts in the script's output, possibly none. Raises UsageError.

        As in Horovod, a repeated host counts once, and a host may have 0 slots.
        """
        if exit_code and len(output) <= MAX_LIST_BYTES:
            status = f"exited with code {exit_code}{_SHELL_EXIT_CODES.get(exit_code, '')}"
            raise UsageError(status if exit_code > 0 else f"ended by signal {-exit_code}")
        with reraising(ValueError, UsageError, "its output: "):
            entries = split_entries(_decode(output), "its output")
        found: dict[str, Host] = {}
        for host in (_host(entry, self.slots, min_slots=0) for entry in entries):
            known = found.get(host.name, host)
            fewer, more = sorted((known.slots, host.slots))
            ignored = host.ignored
            if fewer < more:
                ignored += (f"{host.name}:{fewer} beside {host.name}:{more}",)
            found[host.name] = _merge(known, replace(host, ignored=ignored), more)
        return _merge_duplicates(host for host in found.values() if host.slots)


def read_output(process: subprocess.Popen[bytes], output: bytearray) -> bool:
    """Appends the output that a script has written. Returns False once there is too much."""
    assert process.stdout
    while len(output) <= MAX_LIST_BYTES and (data := process.stdout.read(1 << 16)):
        output += data
    return len(output) <= MAX_LIST_BYTES


def _decode(data: bytes) -> str:
    if len(data) > MAX_LIST_BYTES:
        raise ValueError(f"larger than {MAX_LIST_BYTES >> 20} MiB, the limit for a list of hosts")
    return decode(data, with_unknown=True)


def _host(entry: Entry, slots: int = 1, min_slots: int = 1) -> Host:
    name, slots, advertise, rack, ignored = parse_host(entry, slots, min_slots)
    return Host(name, slots, advertise=advertise, rack=rack, ignored=ignored)


def _host_of_option(text: str) -> Host:
    """Parses one item of ``--hosts``. Raises UsageError."""
    if _SEVERAL_HOSTS.fullmatch(text):
        raise UsageError(f"--hosts: {text!r} has a space. Separate the hosts by commas")
    return _host(Entry("--hosts", text))


def _merge_duplicates(hosts: Iterable[Host]) -> tuple[Host, ...]:
    """Adds up the slots of repeated hosts. All names of the local host count as one host."""
    listed = list(hosts)
    local = _local_names(list(dict.fromkeys(host.name for host in listed)))
    found: dict[str, Host] = {}
    for host in listed:
        key = "" if host.name in local else host.name
        known = found.get(key, Host(host.name, 0, is_local=not key))
        found[key] = _merge(known, host, known.slots + host.slots)
    return tuple(found.values())


def _merge(known: Host, host: Host, slots: int) -> Host:
    """Combines two lines about one host. Raises UsageError if they contradict each other."""
    for name in ("rack", "advertise"):
        first, second = getattr(known, name), getattr(host, name)
        if first and second and first != second:
            raise UsageError(
                f"the host {host.name} is listed with {name}={first} and with {name}={second}; "
                "keep one of them"
            )
    return replace(
        known,
        slots=slots,
        advertise=known.advertise or host.advertise,
        rack=known.rack or host.rack,
        ignored=tuple(dict.fromkeys(known.ignored + host.ignored)),
    )


def _local_names(names: Sequence[str]) -> set[str]:
    """Returns the names that refer to this host. Resolves them in parallel, with a timeout."""
    local: set[str] = set()
    deadline = time.monotonic() + _RESOLVER_TIMEOUT_S
    own = socket.gethostname().split(".")[0]
    pending = iter(sorted(names, key=lambda name: not name.startswith((own, "localhost"))))

    def check() -> None:
        while time.monotonic() < deadline and (name := next(pending, "")):
            if is_this_host(name):
                local.add(name)

    threads = [threading.Thread(target=check, daemon=True) for _ in names[:_MAX_RESOLVER_THREADS]]
    for thread in threads:
        thread.start()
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
    except (OSError, UnicodeError):  # Python rejects an empty or overlong label itself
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
