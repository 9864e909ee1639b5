"""Tracking and killing descendants on Linux: subreaper, parent-death signal and /proc.

A subreaper becomes the parent of every orphaned descendant. In a subreaper, ECHILD therefore means
that no descendant is left, even if descendants created their own sessions or process groups.
"""

from __future__ import annotations

import ctypes
import os
import signal
import time
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress

from hora._internal.kernel_files import read_kernel_file

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# Loaded at import time, because only async-signal-safe calls are safe between fork and exec.
_prctl = ctypes.CDLL(None, use_errno=True).prctl


def become_subreaper() -> None:
    """Makes this process the parent of its orphaned descendants."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent(parent: int, signum: signal.Signals = signal.SIGKILL) -> None:
    """Asks the kernel for ``signum`` when ``parent`` exits.

    It runs as a ``preexec_fn``, between fork and exec, in the child of a process with threads. It
    must take no lock and import nothing, because another thread may have held that lock.
    """
    _prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
    if os.getppid() != parent:  # the parent exited before the prctl call
        os._exit(128 + signum)


def stat_fields(pid: int) -> list[str]:
    """Returns the fields of /proc/PID/stat from the state on, or [] if the process has exited."""
    # They follow the command name, which may contain ")".
    return read_kernel_file(f"/proc/{pid}/stat").rpartition(")")[2].split()


def descendants(root: int, excluded: Collection[int] = ()) -> list[int]:
    """Returns the pids below ``root``, parents first, without the subtrees of ``excluded``."""
    children = defaultdict(list)
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        if fields := stat_fields(pid):
            children[int(fields[1])].append(pid)
    found: list[int] = []
    frontier = [root]
    while frontier:
        frontier = [pid for parent in frontier for pid in children[parent] if pid not in excluded]
        found += frontier
    return found


def frees_shared_memory(pid: int) -> bool:
    """Returns whether a process waits for its clients to exit, to delete their shared memory."""
    program, *arguments = read_kernel_file(f"/proc/{pid}/cmdline").split("\0")
    if os.path.basename(program) == "torch_shm_manager":
        return True
    return any(item.startswith("from multiprocessing.resource_tracker ") for item in arguments)


def signal_processes(pids: Collection[int], signum: int) -> None:
    """Sends ``signum`` to each process that still exists."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def reap_children() -> tuple[list[tuple[int, int]], bool]:
    """Returns the (pid, wait status) of each exited child, and whether any child is left."""
    exited: list[tuple[int, int]] = []
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return exited, False
        if pid == 0:
            return exited, True
        exited.append((pid, status))


def kill_descendants(excluded: Collection[int], timeout_s: float) -> list[int]:
    """Kills and reaps all descendants. Returns those that remain after ``timeout_s``.

    The caller must block SIGCHLD. Each exit triggers another scan, because a process may have
    forked between the scan and the kill.
    """
    deadline = time.monotonic() + timeout_s
    while survivors := descendants(os.getpid(), excluded):
        signal_processes(survivors, signal.SIGKILL)
        reap_children()
        wait_s = deadline - time.monotonic()
        if wait_s <= 0:
            break
        if descendants(os.getpid(), excluded):
            signal.sigtimedwait({signal.SIGCHLD}, wait_s)
    return survivors
