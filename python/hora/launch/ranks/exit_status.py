"""Descriptions of exit statuses for the launcher's messages."""

from __future__ import annotations

import signal
from collections.abc import Iterable, Sequence
from pathlib import Path

from hora._internal.kernel_files import read_numbers
from hora._internal.message_text import ranks_text
from hora.launch.ranks.worker_group import Rank


def signal_name(signum: int) -> str:
    """Returns "SIGKILL" for 9, and "signal N" for a real-time signal, which has no name."""
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"


def shell_code(exit_code: int) -> int:
    """Returns the exit code that a shell would report: 128 + n for signal n."""
    return 128 - exit_code if exit_code < 0 else exit_code


def describe_exit(exit_code: int | None) -> str:
    """Returns a phrase such as "exited with code 3". None stands for a process that was lost."""
    if exit_code is None:
        return "was lost"
    if exit_code < 0:
        return f"was killed by {signal_name(-exit_code)}"
    return f"exited with code {exit_code}"


def describe_failure(rank: Rank) -> str:
    """Returns one sentence about a failed rank."""
    subject = f"rank {rank.slot} ({rank.location})"
    if rank.exit_report.eviction_reason:
        return f"{subject} was evicted: {rank.exit_report.eviction_reason}"
    if rank.exit_report.is_preempted:
        return f"{subject} was preempted: it exited with code 0 after SIGTERM, before it finished"
    return f"{subject} {describe_exit(rank.exit_code)}"


def signal_hint(rank: Rank, oom_kills: int) -> str:
    """Returns the likely cause of the signal that killed a rank, or "" if none is known."""
    if rank.exit_report.eviction_reason:
        return ""
    if rank.exit_code == -signal.SIGKILL and oom_kills > 0:
        return "the kernel's out-of-memory killer ran during the job and probably chose this rank"
    if rank.exit_code == -signal.SIGKILL:
        return "unless you sent SIGKILL, the host probably ran out of memory (see dmesg)"
    if rank.exit_code == -signal.SIGBUS:
        return "a usual cause of SIGBUS is a full /dev/shm (see df /dev/shm)"
    return ""


def describe_running_failure(rank: Rank, grace_s: float) -> str:
    """Returns one sentence about a root cause whose process has not exited yet."""
    code = rank.exit_report.exit_code
    fault = f"failed with exit code {code}" if code else "caused the other ranks to fail"
    return (
        f"rank {rank.slot} ({rank.location}) {fault} and is still running: it has {grace_s:g} s "
        "to exit (--grace-period)"
    )


def summarize(ranks: Sequence[Rank], expected_slots: Iterable[int]) -> str:
    """Returns one line with the status of every rank, grouping ranks with the same status."""
    groups: dict[str, list[int]] = {}
    for rank in ranks:
        groups.setdefault(_status(rank), []).append(rank.slot)
    if missing := sorted(set(expected_slots) - {rank.slot for rank in ranks}):
        groups["not started"] = missing
    return "; ".join(f"{format_ranks(slots)}: {status}" for status, slots in groups.items())


def count_oom_kills() -> int:
    """Returns the number of out-of-memory kills since boot, or 0 if the kernel has no counter."""
    return read_numbers(Path("/proc/vmstat")).get("oom_kill", 0)


def _status(rank: Rank) -> str:
    if rank.is_lost:
        return "cancelled" if rank.is_cancelled else "lost"
    if rank.exit_code is None:
        return f"still running ({rank.location})"
    if rank.exit_code >= 0:
        return f"exit {rank.exit_code}"
    name = signal_name(-rank.exit_code)
    return f"{name} from the launcher" if rank.sent_signal == -rank.exit_code else name


def format_ranks(ranks: Iterable[int]) -> str:
    """Returns "rank 3" or "ranks 0,2-5". The launcher lists every rank."""
    return ranks_text(ranks, separator=",", max_ranges=None)
