"""The line-based request and reply protocol of the workers. See workers/worker.h."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

UNITS = {"K": 1 << 10, "M": 1 << 20, "G": 1 << 30}


class ProtocolError(ValueError):
    """A worker sent a malformed reply."""


def parse_bytes(text: str) -> int:
    """Parses a size such as ``64M``. Raises ``ValueError`` if it is invalid."""
    match = re.fullmatch(r"(\d+)\s*([KMG]?)(i?B)?", text.strip(), re.IGNORECASE)
    if match is None:
        raise ValueError(f"invalid size {text!r}. Use a value such as 4, 64K, 1M or 2G")
    return int(match[1]) * UNITS.get(match[2].upper(), 1)


def format_bytes(count: int) -> str:
    """Formats a byte count, for example 67108864 as ``64 MiB``."""
    for unit, letter in ((1 << 30, "Gi"), (1 << 20, "Mi"), (1 << 10, "Ki")):
        if count >= unit and count % unit == 0:
            return f"{count // unit} {letter}B"
    return f"{count} B"


@dataclass(frozen=True)
class Case:
    """A workload that consists of one collective of one size."""

    op: str
    nbytes: int
    dtype: str = "float32"
    mode: str = "default"

    def request(self, samples: int, calls: int, check: bool) -> str:
        """Returns the request line for this workload."""
        args = f"{self.op} {self.dtype} {self.nbytes} {self.mode}"
        return f"run {args} {samples} {calls} {int(check)}"


@dataclass(frozen=True)
class Burst:
    """A workload of many float32 allreduces submitted together. Python workers only."""

    name: str
    elements: tuple[int, ...]  # element count of each tensor
    mode: str = "default"

    @property
    def nbytes(self) -> int:
        """The total size of all tensors."""
        return 4 * sum(self.elements)

    def request(self, samples: int, calls: int, check: bool) -> str:
        """Returns the request line. A burst is always checked and runs once per sample."""
        return f"burst {','.join(map(str, self.elements))} {self.mode} {samples}"


@dataclass
class Reply:
    """The reply of one rank, or the merged replies of all ranks."""

    wrong: int = 0  # number of incorrect elements
    times_us: list[float] = field(default_factory=list)  # per call, one for each sample
    error: str = ""  # set if the request failed or is unsupported; times_us is then empty
    stats: list[float] = field(default_factory=list)  # values of a "ready" or "facts" reply


def parse_reply(line: str) -> Reply:
    """Parses one rank's reply line. Raises ``ProtocolError`` if it is malformed."""
    kind, _, rest = line.strip().partition(" ")
    if kind in ("unsupported", "error"):
        return Reply(error=rest or kind)
    try:
        if kind == "ok":
            wrong, *times = rest.split()
            return Reply(wrong=int(wrong), times_us=[float(time) for time in times])
        if kind in ("ready", "facts"):
            return Reply(stats=[float(value) for value in rest.split()])
    except ValueError as error:
        raise ProtocolError(f"invalid reply: {line!r}") from error
    raise ProtocolError(f"invalid reply: {line!r}")


def merge(replies: list[Reply]) -> Reply:
    """Merges the replies of all ranks, or returns the first reply that has an error.

    Each sample takes the time of its slowest rank. ``wrong`` is summed, and ``stats`` is rank 0's.
    """
    for reply in replies:
        if reply.error:
            return reply
    times = [max(sample) for sample in zip(*(r.times_us for r in replies), strict=True)]
    return Reply(sum(r.wrong for r in replies), times, "", replies[0].stats)


def bus_factor(op: str, ranks: int) -> float:
    """Returns the ratio of bus bandwidth to algorithm bandwidth (nccl-tests PERFORMANCE.md)."""
    if op in ("allreduce", "burst"):
        return 2 * (ranks - 1) / ranks
    if op == "broadcast":
        return 1.0
    return (ranks - 1) / ranks
