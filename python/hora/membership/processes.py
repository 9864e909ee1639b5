"""Information about this process and its ancestors, which the core reads from /proc."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

from hora.membership import native


class Ancestor(NamedTuple):
    """An ancestor process. The kernel truncates ``name`` to 15 characters."""

    pid: int
    name: str
    argv: tuple[str, ...]


def ancestors(start: int | None = None) -> Iterator[Ancestor]:
    """Yields the process ``start``, by default the parent, and then its ancestors.

    Stops before process 1 or an unreadable process.
    """
    return map(Ancestor._make, native.ancestors(os.getppid() if start is None else start))


def host_identity() -> str:
    """Returns an id that is equal for ranks that can share Unix sockets and memory."""
    return native.host_identity()


def start_ticks(pid: int) -> int:
    """Returns the start time of a process in clock ticks since boot, or -1 if it does not exist."""
    return native.start_ticks(pid)
