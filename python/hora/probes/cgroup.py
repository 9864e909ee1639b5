"""The memory and CPU limits of this process's control groups (cgroup v1 and v2)."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from hora._internal.kernel_files import read_kernel_file

_ROOT = Path("/")
_NO_LIMIT = 1 << 60  # cgroup v1 reports "unlimited" as a value above this.
# For v2 and v1: the controller, the files of the limit and the usage, the prefix in memory.stat.
_MEMORY_FILES = (
    ("", "memory.max", "memory.current", ""),
    ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)


def memory_limit(root: Path = _ROOT) -> int | None:
    """Returns the lowest memory limit in bytes, or None if there is no limit."""
    limits = [_number(group / "memory.max") for group in _groups(root, "")]
    limits += [_number(group / "memory.limit_in_bytes") for group in _groups(root, "memory")]
    return min((limit for limit in limits if limit and limit < _NO_LIMIT), default=None)


def available_memory(root: Path = _ROOT) -> int:
    """Returns the bytes that the host and all groups can still provide, with their page cache."""
    amounts = [read_numbers(root / "proc/meminfo").get("MemAvailable:", _NO_LIMIT) << 10]
    for controller, limit_file, usage_file, prefix in _MEMORY_FILES:
        for group in _groups(root, controller):
            if limit := _number(group / limit_file):
                stat = read_numbers(group / "memory.stat")
                cache = sum(stat.get(f"{prefix}{kind}_file", 0) for kind in ("active", "inactive"))
                amounts.append(limit - (_number(group / usage_file) or 0) + cache)
    return max(min(amounts), 0)


def core_limit(root: Path = _ROOT) -> float | None:
    """Returns the lowest CPU quota in cores, or None if there is no limit."""
    limits = []
    for group in _groups(root, ""):
        quota, _, period = read_kernel_file(group / "cpu.max").strip().partition(" ")
        if quota.isdigit() and period.isdigit():
            limits.append(int(quota) / int(period))
    for group in _groups(root, "cpu"):
        quotas = [_number(group / f"cpu.cfs_{name}_us") for name in ("quota", "period")]
        if quotas[0] and quotas[1] and quotas[0] > 0:
            limits.append(quotas[0] / quotas[1])
    return min(limits, default=None)


def read_numbers(path: Path) -> dict[str, int]:
    """Parses a kernel file with lines of a name and a number. Returns {} if it is unreadable."""
    rows = (line.split() for line in read_kernel_file(path).splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """Yields the directories of this process's group and its ancestors.

    ``controller`` is "" for cgroup v2. A container may see only its own group, at the root.
    """
    for line in read_kernel_file(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            top = root / "sys/fs/cgroup" / controller
            own = top / path.lstrip("/")
            yield from (group for group in (own, *own.parents) if group.is_relative_to(top))


def _number(path: Path) -> int | None:
    text = read_kernel_file(path).strip()
    return int(text) if text.lstrip("-").isdigit() else None
