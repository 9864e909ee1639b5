"""Raises the soft limit on file descriptors, whose usual value is too low for large jobs."""

from __future__ import annotations

import contextlib
import os
import resource

_PER_PROCESS = 64  # shared memory, stores, and the stripes of the transport
_PER_RANK = 8  # a launcher's pipes and sockets for a rank, or a rank's connections to a peer
# The hard limit may be a billion, and some programs loop over all numbers below the soft limit.
_RAISED_LIMIT = 1 << 16


def raise_descriptor_limit(ranks: int | None) -> None:
    """Raises the soft limit if a job of ``ranks`` ranks may bring this process to half of it.

    The other half remains for the program. None stands for an unknown number of ranks. The function
    never lowers the limit, and stops at the hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = _RAISED_LIMIT
    if ranks is not None:
        needed = 2 * (_count_open(soft) + _PER_PROCESS + _PER_RANK * ranks)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return
    limit = max(needed, _RAISED_LIMIT)
    if hard != resource.RLIM_INFINITY:
        limit = min(limit, hard)
    with contextlib.suppress(OSError, ValueError):  # a sandbox may forbid the call
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def _count_open(soft_limit: int) -> int:
    try:
        return len(os.listdir("/proc/self/fd"))
    except OSError:  # the listing needs a descriptor too
        return soft_limit
