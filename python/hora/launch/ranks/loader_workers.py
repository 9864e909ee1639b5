"""Sends SIGTERM, SIGUSR1 and SIGUSR2 to all processes but the workers of a ``DataLoader``.

PyTorch raises an error in the main thread when a worker is killed. That error would interrupt the
script's handler while it writes a checkpoint. A forked worker also inherits the handlers of SIGUSR1
and SIGUSR2, and would save the weights from the time of the fork.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Collection, Sequence

from hora._internal.kernel_files import read_kernel_file
from hora._internal.worker_commands import is_fork_server_command
from hora.launch.ranks.process_tree import (
    descendants,
    frees_shared_memory,
    signal_processes,
    stat_fields,
)
from hora.launch.ranks.rank_process import RankProcess
from hora.launch.ranks.signals import FORWARDED_SIGNALS

SPARED_SIGNALS = (signal.SIGTERM, *FORWARDED_SIGNALS)
_WORKER_NAME = "pt_data_worker"
# The workers of torchdata have no name, but install the signal handlers of PyTorch's workers.
_WORKER_SIGNALS = {signal.SIGBUS, signal.SIGFPE, signal.SIGSEGV, signal.SIGTERM}
_OTHER_CRASH_SIGNALS = {signal.SIGABRT, signal.SIGILL}  # a general crash handler catches these too
_PARENT_FIELD = 1
_GROUP_FIELD = 2


class SparedWorkers:
    """Delays the SIGTERM of each worker until its parent has exited. Main thread; never blocks.

    This process must be a subreaper. The parent is the rank, or the script that the rank's shell
    has started, which may outlive that shell.
    """

    def __init__(self) -> None:
        self._pids: set[int] = set()

    def signal_groups(self, ranks: Sequence[RankProcess], signum: int) -> None:
        """Signals the process groups of the running ranks, without their workers."""
        groups = {pid: _stat_field(pid, _GROUP_FIELD) for pid in descendants(os.getpid())}
        for rank in ranks:
            members = [pid for pid, group in groups.items() if group == rank.pid]
            targets = [pid for pid in members if not frees_shared_memory(pid)]
            if rank.is_running and (targets != members or any(map(_is_worker, members))):
                self.signal(targets, signum)
            else:  # this also reaches a process that was forked during the scan
                rank.signal_group(signum)

    def signal(self, pids: Collection[int], signum: int) -> None:
        """Signals the processes, without the workers and their fork servers."""
        workers = set(filter(_is_worker, pids))
        parents = {_stat_field(pid, _PARENT_FIELD) for pid in workers}
        spared = workers | set(filter(_is_fork_server, parents.intersection(pids)))
        signal_processes([pid for pid in pids if pid not in spared], signum)
        if signum == signal.SIGTERM:
            self._pids |= spared
            self.terminate_orphans()

    def terminate_orphans(self) -> None:
        """Sends SIGTERM to the spared processes whose parents have exited."""
        parents = {pid: _stat_field(pid, _PARENT_FIELD) for pid in self._pids}
        orphans = {pid for pid, parent in parents.items() if parent == os.getpid()}
        signal_processes(orphans, signal.SIGTERM)
        self._pids = {pid for pid, parent in parents.items() if parent} - orphans


def _stat_field(pid: int, index: int) -> int:
    """Returns 0 if the process has exited."""
    fields = stat_fields(pid)
    return int(fields[index]) if fields else 0


def _is_worker(pid: int) -> bool:
    status = read_kernel_file(f"/proc/{pid}/status")
    if status.startswith(f"Name:\t{_WORKER_NAME}\n"):
        return True
    found = re.search(r"^SigCgt:\t(\w+)", status, re.MULTILINE)
    mask = int(found[1], 16) if found else 0
    caught = {each for each in _WORKER_SIGNALS | _OTHER_CRASH_SIGNALS if mask & (1 << (each - 1))}
    return caught == _WORKER_SIGNALS


def _is_fork_server(pid: int) -> bool:
    """A worker exits when its parent does, so it needs its fork server."""
    return is_fork_server_command(read_kernel_file(f"/proc/{pid}/cmdline").split("\0"))
