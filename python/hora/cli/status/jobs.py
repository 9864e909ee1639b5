"""Finds the user's jobs on this host from the names of their sockets, without contacting them."""

from __future__ import annotations

import os
import re
import socket
from collections import defaultdict
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from hora.diagnosis.collect import RankReport, collect_reports
from hora.membership.processes import ancestors

# See ReportSocketName in csrc/hora/membership/reporting/report_socket.h.
_SOCKET = re.compile(
    rb" @(hora-status\.(\d+)\.([0-9a-f]{8})\.(\d{1,6})\.(\d+)\.(\d+))$", re.MULTILINE
)


class LocalRank(NamedTuple):
    """A rank on this host."""

    rank: int
    pid: int
    socket: str


@dataclass(frozen=True)
class Job:
    """The ranks of one rendezvous. An elastic job gets a new id in each generation."""

    id: str
    size: int
    local_ranks: tuple[LocalRank, ...]

    @property
    def pids(self) -> set[int]:
        """The processes of the ranks on this host."""
        return {each.pid for each in self.local_ranks}

    def belongs_to(self, pid: int) -> bool:
        """Returns whether the process is a rank, or an ancestor of a rank such as its launcher."""
        return any(each.pid == pid for own in self.pids for each in ancestors(own))

    def command(self) -> str:
        """Returns the command line of the first rank on this host, or ""."""
        try:
            line = Path(f"/proc/{self.local_ranks[0].pid}/cmdline").read_bytes()
        except OSError:
            return ""
        program, *arguments = line.decode(errors="replace").rstrip("\0").split("\0")
        return " ".join([os.path.basename(program), *arguments])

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


def find_jobs(socket_table: Path = Path("/proc/net/unix")) -> list[Job]:
    """Returns the jobs of this user that have a rank in this network namespace.

    A process can take part in several rendezvous, such as ``hvd.init()`` and a process group. Its
    report covers all of them, so only the largest counts as a job.
    """
    members: dict[tuple[str, int], set[LocalRank]] = defaultdict(set)
    for name, user, job, size, rank, pid in _SOCKET.findall(socket_table.read_bytes()):
        if int(user) == os.geteuid():
            members[job.decode(), int(size)].add(LocalRank(int(rank), int(pid), name.decode()))
    found = [Job(job, size, tuple(sorted(ranks))) for (job, size), ranks in members.items()]
    jobs: list[Job] = []
    for job in sorted(found, key=lambda each: (-each.size, -len(each.local_ranks), each.id)):
        if not any(job.pids <= larger.pids for larger in jobs):
            jobs.append(job)
    return jobs
