"""Emulated hosts: network namespaces on a switch, optionally with a delay, racks or a limited rate.

    with Network(16, delay_ms=10) as network:
        subprocess.run(network.command("h1", "ping", "-c1", "h2"))

The hosts are named h1, h2, ... Host N has the address 10.77.0.N on eth0, 10.77.1.N on eth1, and so
on. All hosts share the file system and the cores. TCP has the kernel's default settings.
"""

from __future__ import annotations

import ctypes
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

MAX_HOSTS = 254
_MAX_HOSTS_WITH_ARP = 16  # all namespaces share one table of 1,024 dynamic entries
_CLONE_NEWNS = 0x20000
_CLONE_NEWUTS = 0x4000000
_CLONE_NEWNET = 0x40000000
_MS_BIND = 0x1000
_MS_REC = 0x4000
_MS_SLAVE = 0x80000
_UPLINK = ("up0", "up1")
_network_ids = itertools.count(1)
_Self = TypeVar("_Self", bound="Network")


def unavailable_reason(*tools: str) -> str:
    """Returns why this machine cannot emulate hosts or lacks one of ``tools``, or ""."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if missing := [tool for tool in ("ip", "tc", "unshare", *tools) if not find_tool(tool)]:
        return f"{', '.join(missing)} missing (tools/setup_system.sh lists the packages)"
    probe = f"hora-probe-{os.getpid()}"
    try:
        ip("netns", "add", probe)
    except OSError as error:
        return f"cannot create a network namespace: {error}"
    ip("netns", "del", probe)
    return ""


class Network:
    """Context manager that owns the hosts. Exiting kills every process that still runs on them.

    Args:
        size: The number of hosts.
        interfaces: The number of interfaces of each host. Each has a switch of its own.
        delay_ms: The one-way delay between two hosts. A round trip takes twice as long.
        names_resolve: Whether the hosts can resolve each other's names. Kubernetes pods cannot.
        congestion_control: The algorithm of TCP, so that it does not depend on the machine.
        second_rack: The indices of the hosts that are on a second switch. Requires no delay.
        uplink_mbit: The rate of the link between the two switches, in each direction.

    Raises:
        OSError: A setup command failed.
    """

    def __init__(
        self,
        size: int,
        *,
        interfaces: int = 1,
        delay_ms: float = 0,
        names_resolve: bool = True,
        congestion_control: str = "cubic",
        second_rack: Iterable[int] = (),
        uplink_mbit: int = 0,
    ) -> None:
        if not 1 <= size <= MAX_HOSTS:
            raise ValueError(f"Network: {size} hosts requested. Use 1 to {MAX_HOSTS}")
        self.names = [f"h{number}" for number in range(1, size + 1)]
        self.interfaces = [f"eth{index}" for index in range(interfaces)]
        self.delay_ms = delay_ms
        self._names_resolve = names_resolve
        self._congestion_control = congestion_control
        self._second_rack = [self.names[index] for index in second_rack]
        self._uplink_mbit = uplink_mbit
        self._prefix = f"hora-{os.getpid()}-{next(_network_ids)}"
        self._switch = self.namespace("switch")
        self._stack = ExitStack()

    def __enter__(self: _Self) -> _Self:
        try:
            self._set_up()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def address(self, name: str, interface: int = 0) -> str:
        """Returns the host's IP address on an interface."""
        return f"10.77.{interface}.{self.names.index(name) + 1}"

    def namespace(self, name: str) -> str:
        """Returns the name of the host's network namespace."""
        return f"{self._prefix}-{name}"

    def command(self, name: str, *argv: str) -> list[str]:
        """Returns the command that runs ``argv`` on the host."""
        script = 'hostname "$1"; shift; exec "$@"'
        rename = [find_tool("unshare"), "--uts", "sh", "-c", script, "sh", name]
        return [find_tool("ip"), "netns", "exec", self.namespace(name), *rename, *argv]

    def cores(self, name: str) -> list[int]:
        """Returns the host's share of the cores, or all cores if there are fewer than hosts."""
        cores = sorted(os.sched_getaffinity(0))
        size = len(self.names)
        return cores if len(cores) < size else cores[self.names.index(name) :: size]

    def racks(self) -> str:
        """Returns the value of HORA_RACKS for these hosts."""
        first = [name for name in self.names if name not in self._second_rack]
        return "/".join(map(",".join, (first, self._second_rack))) if self._second_rack else "none"

    def uplink_bytes(self) -> list[int]:
        """Returns the bytes that have left each rack, or [] without a second rack."""
        if not self._second_rack:
            return []
        links = json.loads(ip("-n", self._switch, "-json", "-stats", "link", "show"))
        return [link["stats64"]["tx"]["bytes"] for link in links if link["ifname"] in _UPLINK]

    @contextmanager
    def limited(self, mbit_per_s: int) -> Iterator[None]:
        """Limits the rate at which each interface sends while the context is active."""
        burst_kib = max(128, mbit_per_s // 8)  # about 1 ms of traffic on a fast link
        self._set_queues("replace", f"tbf rate {mbit_per_s}mbit burst {burst_kib}kb latency 20ms")
        try:
            yield
        finally:
            self._set_queues("del", "")

    def _set_queues(self, verb: str, queue: str) -> None:
        for name in self.names:
            lines = (f"qdisc {verb} dev {device} root {queue}" for device in self.interfaces)
            _run_batch("tc", self.namespace(name), lines)

    def _set_up(self) -> None:
        for namespace in (self._switch, *map(self.namespace, self.names)):
            ip("netns", "add", namespace)
            self._stack.callback(_remove_namespace, namespace)
        if self.delay_ms:
            self._start_delay_switch()
        else:
            self._add_bridges()
        if self._second_rack:
            self._add_second_rack()
        for name in self.names:
            self._write_resolver_files(name)
            _run_batch("ip", self.namespace(name), self._host_settings(name))

    def _mac(self, name: str, interface: int) -> str:
        return f"02:00:0a:4d:{interface:02x}:{self.names.index(name) + 1:02x}"

    def _add_bridges(self) -> None:
        lines = []
        for index, device in enumerate(self.interfaces):
            lines += [f"link add br{index} up type bridge"]
            for name in self.names:
                port = f"{name}-{device}"
                peer = f"name {device} netns {self.namespace(name)}"
                lines += [f"link add {port} type veth peer {peer}"]
                lines += [f"link set {port} master br{index} up"]
        _run_batch("ip", self._switch, lines)

    def _add_second_rack(self) -> None:
        lines = ["link add rack2 up type bridge", "link add up0 type veth peer name up1"]
        lines += ["link set up0 master br0 up", "link set up1 master rack2 up"]
        lines += [f"link set {name}-eth0 master rack2" for name in self._second_rack]
        _run_batch("ip", self._switch, lines)
        if self._uplink_mbit:
            queue = f"tbf rate {self._uplink_mbit}mbit burst 256kb latency 100ms"
            _run_batch("tc", self._switch, (f"qdisc add dev {x} root {queue}" for x in _UPLINK))

    def _start_delay_switch(self) -> None:
        ports = [
            (self._mac(name, index), f"netns {self.namespace(name)} name {device}")
            for name in self.names
            for index, device in enumerate(self.interfaces)
        ]
        program = [sys.executable, "-I", str(Path(__file__).with_name("delay_switch.py"))]
        arguments = [str(self.delay_ms), *(mac for mac, _ in ports)]
        command = [find_tool("ip"), "netns", "exec", self._switch, *program, *arguments]
        # The switch exits when its standard input closes.
        switch = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._stack.enter_context(switch)
        self._stack.callback(switch.kill)
        if not switch.stdout.readline():
            raise OSError("the delay switch did not start; it needs /dev/net/tun")
        lines = (
            f"link set tap{index} txqueuelen 20000 {destination}"
            for index, (_, destination) in enumerate(ports)
        )
        _run_batch("ip", self._switch, lines)

    def _host_settings(self, name: str) -> Iterator[str]:
        tcp = f"congctl {self._congestion_control}"
        yield "link set lo up"
        for index, device in enumerate(self.interfaces):
            address = self.address(name, index)
            yield f"link set {device} address {self._mac(name, index)} up"
            yield f"addr add {address}/24 dev {device}"
            yield f"route replace 10.77.{index}.0/24 proto kernel dev {device} src {address} {tcp}"
            if self.delay_ms or len(self.names) > _MAX_HOSTS_WITH_ARP:
                for peer in self.names:
                    entry = f"{self.address(peer, index)} lladdr {self._mac(peer, index)}"
                    yield f"neigh replace {entry} dev {device} nud permanent"

    def _write_resolver_files(self, name: str) -> None:
        etc = Path("/etc/netns") / self.namespace(name)
        etc.mkdir(parents=True)
        self._stack.callback(shutil.rmtree, etc)
        known = self.names if self._names_resolve else []
        lines = ["127.0.0.1 localhost", *(f"{self.address(host)} {host}" for host in known)]
        (etc / "hosts").write_text("\n".join(lines) + "\n")
        (etc / "resolv.conf").write_text("")


def enter_host(namespace: str, name: str) -> None:
    """Moves this process to a host, as ``Network.command`` does. It must have only one thread."""
    libc = ctypes.CDLL(None, use_errno=True)

    def check(status: int) -> None:
        if status:
            raise OSError(f"cannot enter host {name}: {os.strerror(ctypes.get_errno())}")

    with open(f"/run/netns/{namespace}", "rb") as handle:
        check(libc.setns(handle.fileno(), _CLONE_NEWNET))
    check(libc.unshare(_CLONE_NEWUTS | _CLONE_NEWNS))
    socket.sethostname(name)
    check(libc.mount(b"none", b"/", None, ctypes.c_ulong(_MS_REC | _MS_SLAVE), None))
    for file in (Path("/etc/netns") / namespace).iterdir():
        if (target := Path("/etc") / file.name).exists():
            check(libc.mount(bytes(file), bytes(target), None, ctypes.c_ulong(_MS_BIND), None))


def sent_bytes() -> dict[str, int]:
    """Returns the bytes that each interface of the caller's host has sent."""
    lines = Path("/proc/self/net/dev").read_text().splitlines()[2:]
    return {row[0]: int(row[9]) for row in (line.replace(":", " ").split() for line in lines)}


def find_tool(tool: str) -> str:
    """Returns the path of a program, also if it is in an sbin folder, or ""."""
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])
    return shutil.which(tool, path=path) or ""


def ip(*argv: str) -> str:
    """Runs ``ip`` and returns its output. Raises ``OSError`` if it fails."""
    return _run("ip", *argv)


def _run_batch(tool: str, namespace: str, lines: Iterable[str]) -> None:
    _run(tool, "-n", namespace, "-batch", "-", stdin="".join(f"{line}\n" for line in lines))


def _run(tool: str, *argv: str, stdin: str = "") -> str:
    command = [find_tool(tool), *argv]
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode:
        raise OSError(f"{tool} {' '.join(argv)}: {result.stderr.strip()}")
    return result.stdout


def _remove_namespace(namespace: str) -> None:
    while pids := ip("netns", "pids", namespace).split():
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
    ip("netns", "del", namespace)
