"""The memory and CPU limits of this process's control groups, which the engine reads.

horarun and ``hora check`` also run if the engine cannot be loaded. The limits are then unknown.
"""

from __future__ import annotations

from pathlib import Path

from hora.errors import UsageError
from hora.membership import native

_ROOT = Path("/")


def memory_limit(root: Path = _ROOT) -> int | None:
    """Returns the lowest memory limit in bytes, or None if no limit is known."""
    try:
        return native.memory_limit(str(root))
    except UsageError:
        return None


def core_limit(root: Path = _ROOT) -> float | None:
    """Returns the lowest CPU quota in cores, or None if no limit is known."""
    try:
        return native.cpu_quota(str(root))
    except UsageError:
        return None


def available_memory(root: Path = _ROOT) -> int:
    """Returns the bytes that the host and all groups can still provide. Requires the engine."""
    return native.available_memory(str(root))
