"""Finds the user's jobs on this host from the names of their sockets, without contacting them."""

from __future__ import annotations

import os
import re
import socket
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from hora.cli.status.processes import command_line, holds_socket, lineage
from hora.diagnosis.collect import RankReport, collect_reports

# An inode and a name. See ReportSocketName and RendezvousMonitor in csrc/hora/membership.
_SOCKET = re.compile(
    r" (\d+) @(hora-(status|rendezvous)\.(\d+)\.([0-9a-f]{8})\.(\d{1,6})\.(\d+)\.(\d+))$",
    re.MULTILINE | re.ASCII,
)


class LocalRank(NamedTuple):
    """A rank on this host. ``pid`` is its number in the PID namespace of this process."""

    rank: int
    pid: int
    socket: str


@dataclass(frozen=True)
class Job:
    """The ranks of one rendezvous. An elastic job gets a new id in each generation."""

    id: str
    size: int
    local_ranks: tuple[LocalRank, ...]
    waiting: tuple[LocalRank, ...] = ()  # the ranks in a rendezvous, by their rank in its group

    @property
    def is_starting(self) -> bool:
        """Whether the ranks have no group yet."""
        return self.waiting == self.local_ranks

    @property
    def pids(self) -> set[int]:
        """The processes of the ranks on this host."""
        return {each.pid for each in self.local_ranks}

    def belongs_to(self, pid: int) -> bool:
        """Returns whether the process is a rank, or an ancestor of a rank such as its launcher."""
        return any(pid in lineage(own) for own in self.pids)

    def command(self) -> str:
        """Returns the command line of the first rank on this host, or ""."""
        return command_line(self.local_ranks[0].pid)

    def collect(self, timeout_s: float) -> list[RankReport]:
        """Returns one entry per rank. Raises ``MismatchError`` for another version of hora."""
        sockets = [each.socket for each in self.local_ranks]
        reports = collect_reports(timeout_s, stacks=True, sockets=sockets)
        if reports[0].rank >= 0:
            return reports
        # Without a responsive rank on this host, the other hosts cannot be asked.
        by_rank = {
            each.rank: replace(report, rank=each.rank, pid=each.pid, host=socket.gethostname())
            for each, report in zip(self.local_ranks, reports, strict=True)
        }
        others = [rank for rank in range(self.size) if rank not in by_rank]
        for rank in others[: self.size - len(by_rank)]:
            by_rank[rank] = RankReport(rank, "unreachable", 0, "", None)
        return [by_rank[rank] for rank in sorted(by_rank)]


def find_jobs(processes: Mapping[int, int]) -> list[Job]:
    """Returns the jobs that have a rank in this network namespace, given ``own_processes()``.

    A process can take part in several rendezvous, such as ``hvd.init()`` and a process group. Its
    report covers all of them, so only the largest counts as a job.
    """
    jobs: list[Job] = []
    groups = _find_groups(processes)
    for job in sorted(groups, key=lambda job: (job.is_starting, -job.size, -len(job.pids), job.id)):
        index = next((i for i, larger in enumerate(jobs) if job.pids <= larger.pids), None)
        if index is None:
            jobs.append(job)
        elif not jobs[index].waiting:
            jobs[index] = replace(jobs[index], waiting=job.waiting)
    return jobs


def _find_groups(processes: Mapping[int, int]) -> Iterator[Job]:
    """Yields a job for each rendezvous, whether it is complete or not.

    A name does not identify a process: containers that share a network namespace can have equal
    pids, and the kernel reuses pids. A rank is therefore the process that holds the socket.
    """
    by_inner_pid = defaultdict(list)
    for pid, inner_pid in processes.items():
        by_inner_pid[inner_pid].append(pid)
    members: dict[tuple[str, str, int], set[LocalRank]] = defaultdict(set)
    table = Path("/proc/net/unix").read_text(encoding="latin-1")
    for inode, name, kind, user, job, size, rank, inner_pid in _SOCKET.findall(table):
        if int(user) != os.geteuid() or (kind == "rendezvous" and int(rank) >= int(size)):
            continue
        for pid in by_inner_pid[int(inner_pid)]:
            if holds_socket(pid, int(inode)):
                members[kind, job, int(size)].add(LocalRank(int(rank), pid, name))
    for (kind, job, size), found in members.items():
        ranks = tuple(sorted(found))
        yield Job(job, size, ranks, waiting=ranks if kind == "rendezvous" else ())
