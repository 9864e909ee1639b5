"""Information about this process and its ancestors, read from /proc."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_MAX_ANCESTORS = 16


class Ancestor(NamedTuple):
    """An ancestor process. The kernel truncates ``name`` to 15 characters."""

    pid: int
    name: str
    argv: tuple[str, ...]


def ancestors(start: int | None = None) -> Iterator[Ancestor]:
    """Yields the process ``start``, by default the parent, and then its ancestors.

    Stops before process 1 or an unreadable process.
    """
    pid = os.getppid() if start is None else start
    for _ in range(_MAX_ANCESTORS):
        if pid <= 1:
            return
        process = Path("/proc") / str(pid)
        try:
            line = (process / "cmdline").read_bytes().decode(errors="replace")
            name = (process / "comm").read_text().rstrip("\n")
            status = (process / "stat").read_text()
        except OSError:
            return
        yield Ancestor(pid, name, tuple(line.split("\0")))
        pid = int(status.rpartition(")")[2].split()[1])


def machine_id() -> str:
    """Returns the boot id and PID namespace. Process ids are comparable if these are equal."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{os.stat('/proc/self/ns/pid').st_ino}"


def start_ticks(pid: int) -> int:
    """Returns the start time of a process in clock ticks since boot, or -1 if it does not exist."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return -1
    return int(text.rpartition(")")[2].split()[19])
