"""What this process's control groups allow it, in either version of the kernel's interface."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

__all__ = ["core_limit", "memory_limit"]

_ROOT = Path("/")
_NO_LIMIT = 1 << 60  # what the first version says for none is above it


def memory_limit(root: Path = _ROOT) -> int | None:
    """Bytes that the tightest of the groups may use; None without a limit."""
    found = [_number(group / "memory.max") for group in _groups(root, "")]
    found += [_number(group / "memory.limit_in_bytes") for group in _groups(root, "memory")]
    return min((limit for limit in found if limit and limit < _NO_LIMIT), default=None)


def core_limit(root: Path = _ROOT) -> float | None:
    """Cores' worth of time that the tightest of the groups gives; None without a limit."""
    found = []
    for group in _groups(root, ""):
        quota, _, period = _text(group / "cpu.max").partition(" ")
        if quota.isdigit() and period.isdigit():
            found.append(int(quota) / int(period))
    for group in _groups(root, "cpu"):
        quotas = [_number(group / f"cpu.cfs_{name}_us") for name in ("quota", "period")]
        if quotas[0] and quotas[1] and quotas[0] > 0:
            found.append(quotas[0] / quotas[1])
    return min(found, default=None)


def _groups(root: Path, controller: str) -> Iterator[Path]:
    """The folders of this process's group and of those above it; "" for the second version.

    A container may see no group but its own, at the top.
    """
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            top = root / "sys/fs/cgroup" / controller
            folder = top / path.lstrip("/")
            yield from [one for one in (folder, *folder.parents) if one.is_relative_to(top)]


def _text(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


def _number(path: Path) -> int | None:
    text = _text(path)
    return int(text) if text.lstrip("-").isdigit() else None
