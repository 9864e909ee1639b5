"""Temporary faults of emulated hosts, none of which closes a connection or ends a process."""

from __future__ import annotations

import os
import random
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass

from benchmarks.cluster.network import Network, find_tool

MAX_SECONDS = 20.0
KINDS = ("link down", "outage", "one-way outage", "partition", "loss", "delay", "pause", "suspend")


@dataclass(frozen=True)
class Disturbance:
    """One fault. It begins ``offset_s`` after the start of its phase of the job."""

    kind: str
    host: str
    seconds: float
    offset_s: float = 0.0
    peers: tuple[str, ...] = ()  # the hosts that a partition separates from `host`
    loss_percent: int = 0

    @classmethod
    def draw(cls, generator: random.Random, hosts: Sequence[str], kind: str) -> Disturbance:
        """Returns a random disturbance. One in four has the maximum duration."""
        host, *others = generator.sample(hosts, len(hosts))
        seconds = min(MAX_SECONDS, round(generator.uniform(1, 1.3 * MAX_SECONDS), 1))
        peers = tuple(sorted(others[: generator.randrange(1, len(others))]))
        offset_s = generator.choice((0, round(generator.uniform(0, 0.3), 2)))
        return cls(kind, host, seconds, offset_s, peers, generator.choice((5, 20, 50)))

    def __str__(self) -> str:
        target = {
            "partition": f"{self.host} from {'+'.join(self.peers)}",
            "loss": f"{self.loss_percent}% to {self.host}",
            "suspend": "all hosts",
        }.get(self.kind, self.host)
        return f"{self.kind} of {target} for {self.seconds:g} s"

    def apply(
        self, network: Network, pids: Mapping[str, Sequence[int]]
    ) -> AbstractContextManager[None]:
        """Returns a context in which the fault is active. ``pids`` has the ranks of each host."""
        if self.kind in ("pause", "suspend"):
            hosts = [self.host] if self.kind == "pause" else pids
            return _stopped([pid for host in hosts for pid in pids[host]])
        peers = ", ".join(map(network.address, self.peers))
        incoming = "iifname eth0"
        outgoing = "oifname eth0"
        commands = {
            "link down": ("ip", "link set eth0 down", "link set eth0 up"),
            "delay": (  # packets queue for up to two seconds
                "tc",
                "qdisc add dev eth0 root tbf rate 2mbit burst 80kb latency 2s",
                "qdisc del dev eth0 root",
            ),
            "outage": _drop(incoming, outgoing),
            "one-way outage": _drop(incoming),
            "partition": _drop(f"ip saddr {{ {peers} }}", f"ip daddr {{ {peers} }}"),
            "loss": _drop(f"{incoming} numgen random mod 100 < {self.loss_percent}"),
        }
        return _configured(network, self.host, *commands[self.kind])


def _drop(incoming: str, outgoing: str = "") -> tuple[str, str, str]:
    """Returns the tool and its arguments that start and stop dropping the matching packets."""
    chains = "".join(
        f"chain {hook} {{ type filter hook {hook} priority 0 ; {match} drop ; }} ; "
        for hook, match in (("input", incoming), ("output", outgoing))
        if match
    )
    return "nft", f"table inet chaos {{ {chains}}}", "delete table inet chaos"


@contextmanager
def _configured(network: Network, host: str, tool: str, begin: str, end: str) -> Iterator[None]:
    subprocess.run(network.command(host, find_tool(tool), *begin.split()), check=True)
    try:
        yield
    finally:
        subprocess.run(network.command(host, find_tool(tool), *end.split()), check=True)


@contextmanager
def _stopped(pids: Sequence[int]) -> Iterator[None]:
    def send(signum: int) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):  # the job has failed
                os.kill(pid, signum)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)
