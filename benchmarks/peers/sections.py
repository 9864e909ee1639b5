"""The benchmark sections. Each one selects peers and workloads and yields JSONL records."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from driver import PeerError, RunningPeer
from hosts import HOSTS, Cable
from measuring import Participant, interleave, make_record
from protocol import Burst, Case, format_bytes

Record = dict[str, Any]
Progress = Callable[[str], None]

KIB, MIB = 1 << 10, 1 << 20
SIZES = (4, 64, KIB, 4 * KIB, 16 * KIB, 64 * KIB, 256 * KIB, MIB, 4 * MIB, 16 * MIB, 64 * MIB)
HOSTS_SIZES = (4, KIB, 64 * KIB, MIB, 16 * MIB, 64 * MIB)
SLOW_LINKS = (1000, 100)  # Mbit/s
LOADERS = 2  # DataLoader worker processes per rank
OPS = ("allgather", "broadcast", "reducescatter", "alltoall")
# Modes to measure in addition to "default". A mode that the worker rejects is skipped.
EXTRA_MODES: dict[str, dict[str, tuple[str, ...]]] = {
    "hora-core": {"allreduce": ("submit", "zero")},
    "hora": {"allreduce": ("zero",)},
}
LOCAL = "local"  # baseline mode: hora's ranks touch the data without communicating
MEMORY_MODES = ("read", "write", "copy", "in_place")


@dataclass
class Bench:
    """The running peers for one world size, and the measurement settings."""

    running: list[RunningPeer]
    rounds: int = 5
    sizes: tuple[int, ...] = SIZES
    ops: tuple[str, ...] = OPS
    progress: Progress = lambda label: None
    rejected: set[tuple[str, str, str]] = field(default_factory=set)  # peer, op, mode

    @property
    def ranks(self) -> int:
        """The world size, which is the same for every peer."""
        return self.running[0].ranks

    def participants(self, op: str, nbytes: int, dtype: str = "float32") -> list[Participant]:
        """Returns a participant for each usable peer and each mode that it has not rejected."""
        found = []
        for peer in self.running:
            if peer.error:
                continue
            name = peer.peer.name
            modes: tuple[str, ...] = ("default", *EXTRA_MODES.get(name, {}).get(op, ()))
            if name == "hora" and op == "allreduce" and nbytes >= MIB:
                modes += (LOCAL,)
            if name == "memory":
                modes = MEMORY_MODES if op == "allreduce" and nbytes >= 64 * KIB else ()
            found += [
                Participant(peer, Case(op, nbytes, dtype, mode))
                for mode in modes
                if (name, op, mode) not in self.rejected
            ]
        return found

    def measure(
        self, section: str, participants: list[Participant], label: str
    ) -> Iterator[Record]:
        """Yields one record per participant, except for non-default modes that fail."""
        self.progress(f"{label}, {self.ranks} ranks")
        for participant, result in interleave(
            participants, self.rounds, lambda: self.progress("")
        ).items():
            work = participant.work
            if result.error and isinstance(work, Case) and work.mode != "default":
                self.rejected.add((participant.name, work.op, work.mode))
                continue
            yield {"section": section} | make_record(participant, result)


def sizes(bench: Bench) -> Iterator[Record]:
    """Measures float32 allreduce at every size (P1–P8)."""
    for nbytes in bench.sizes:
        participants = bench.participants("allreduce", nbytes)
        yield from bench.measure("sizes", participants, f"allreduce of {format_bytes(nbytes)}")


def dtypes(bench: Bench) -> Iterator[Record]:
    """Compares 16-bit floats with float32 at the same size in bytes (P9)."""
    for nbytes in (MIB, 64 * MIB):
        participants = [
            Participant(peer, Case("allreduce", nbytes, dtype))
            for dtype in ("float32", "bfloat16", "float16")
            for peer in bench.running
            if peer.peer.name in ("hora-core", "oneccl", "gloo")
        ]
        yield from bench.measure("dtypes", participants, f"16-bit floats, {format_bytes(nbytes)}")


def loaders(bench: Bench) -> Iterator[Record]:
    """Measures large allreduces while DataLoader workers compete for the cores (P8)."""
    readers = [peer for peer in bench.running if peer.peer.name in ("hora", "gloo")]
    for peer in readers:
        peer.send(f"loaders {LOADERS}")
    for nbytes in (MIB, 16 * MIB, 64 * MIB):
        participants = [p for p in bench.participants("allreduce", nbytes) if p.peer in readers]
        yield from bench.measure("loaders", participants, f"with loaders, {format_bytes(nbytes)}")
    for peer in readers:
        if not peer.error:
            peer.send("loaders 0")


def others(bench: Bench) -> Iterator[Record]:
    """Measures the other collectives at 1 and 64 MiB (P16)."""
    for op in bench.ops:
        for nbytes in (MIB, 64 * MIB):
            yield from bench.measure(
                "others", bench.participants(op, nbytes), f"{op} of {format_bytes(nbytes)}"
            )


def bursts(bench: Bench) -> Iterator[Record]:
    """Measures many tensors submitted at once, as in a backward pass (P10, P11)."""
    network, small = resnet50(), (64,) * 500
    works = {
        "hora": [Burst("resnet50", network, mode) for mode in ("default", "zero", LOCAL)],
        "gloo": [Burst("resnet50", network)],
    }
    tiny = {
        "hora": [Burst("500x64", small), Burst("500x64", small, LOCAL)],
        "gloo": [Burst("500x64", small, "each")],
    }
    many = {"hora": [Burst("161x1", (1,) * 161)]}
    for label, table in (("ResNet-50", works), ("500 × 64", tiny), ("161 × 1", many)):
        participants = [
            Participant(peer, work)
            for peer in bench.running
            for work in table.get(peer.peer.name, ())
            if (peer.peer.name, "burst", work.mode) not in bench.rejected
        ]
        yield from bench.measure("bursts", participants, f"burst {label}")


def resnet50() -> tuple[int, ...]:
    """Returns the element counts of ResNet-50's 161 parameters, in backward order."""
    shapes = [64 * 3 * 49, 64, 64]
    width_in = 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            shapes += [width_in * width, width, width, width * width * 9, width, width]
            shapes += [width * width * 4, width * 4, width * 4]
            if block == 0:
                shapes += [width_in * width * 4, width * 4, width * 4]
            width_in = width * 4
    shapes += [2048 * 1000, 1000]
    return tuple(reversed(shapes))


def hosts(
    bench: Bench, cable: Cable, message_sizes: tuple[int, ...] = HOSTS_SIZES
) -> Iterator[Record]:
    """Measures allreduce on 2 hosts of 2 ranks: time, bytes sent and slow links (P17–P19)."""
    for nbytes in message_sizes:
        participants = [
            Participant(peer, Case("allreduce", nbytes)) for peer in bench.running if not peer.error
        ]
        yield from bench.measure("hosts", participants, f"two hosts, {format_bytes(nbytes)}")
    for nbytes in (size for size in (MIB, 16 * MIB) if size in message_sizes):
        for peer in bench.running:
            yield from _link_bytes(peer, nbytes, cable)
    for mbit_per_s in SLOW_LINKS if 16 * MIB in message_sizes else ():
        with cable.limited(mbit_per_s):
            participants = [
                Participant(peer, Case("allreduce", 16 * MIB))
                for peer in bench.running
                if peer.peer.name in ("hora-auth", "hora-tls", "gloo-unbound") and not peer.error
            ]
            bench.progress(f"two hosts, {mbit_per_s} Mbit/s")
            for participant in participants:
                yield from _on_slow_link(participant, mbit_per_s)
    bench.progress("")


def _link_bytes(peer: RunningPeer, nbytes: int, cable: Cable) -> Iterator[Record]:
    """Yields the bytes per call that the busier host sends, and the theoretical minimum."""
    calls = 4
    if peer.error:
        return
    try:
        # The worker runs one unreported warmup sample, so 3 samples send the data of 4.
        before = cable.sent_bytes()
        reply = peer.send(Case("allreduce", nbytes).request(3, calls, False))
    except PeerError:
        return
    after = cable.sent_bytes()
    sent = max(b - a for a, b in zip(before, after, strict=True)) / (4 * calls)
    if not reply.error:
        minimum = 2 * (HOSTS - 1) / HOSTS * nbytes
        keys = {"section": "links", "peer": peer.peer.name, "bytes": nbytes}
        yield keys | {"sent_bytes": round(sent), "least_bytes": round(minimum)}


def _on_slow_link(participant: Participant, mbit_per_s: int) -> Iterator[Record]:
    try:
        reply = participant.peer.send(participant.work.request(2, 1, False), timeout=60)
    except PeerError:
        return
    if reply.error:
        return
    time_us = min(reply.times_us)
    share = 8 * participant.work.nbytes / time_us / mbit_per_s
    keys = {"section": "slow links", "peer": participant.name, "mbit_per_s": mbit_per_s}
    yield keys | {"bytes": participant.work.nbytes, "us": round(time_us), "share": round(share, 4)}
