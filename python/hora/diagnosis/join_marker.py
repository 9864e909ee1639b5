"""A descriptor by which ``hora status`` tells a finished rank from one that is starting."""

from __future__ import annotations

import contextlib
import functools
import os

from hora._internal.memfd import memfd_create


def marker_name(pid: int) -> str:
    """Returns the name of the in-memory file. It has the pid, because children inherit it."""
    return f"joined-hora-{pid}"


def mark_as_joined() -> None:
    """Records, until this process exits, that it has been a member of a group."""
    _open_marker(os.getpid())


@functools.cache
def _open_marker(pid: int) -> None:
    with contextlib.suppress(OSError):
        memfd_create(marker_name(pid))
