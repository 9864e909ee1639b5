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

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# Loaded at import time, because only async-signal-safe calls are safe between fork and exec.
_prctl = ctypes.CDLL(None, use_errno=True).prctl


def become_subreaper() -> None:
    """Makes this process the parent of its orphaned descendants."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent(parent: int, signum: signal.Signals = signal.SIGKILL) -> None:
    """Asks the kernel for ``signum`` when ``parent`` exits. Call it between fork and exec."""
    _prctl(_PR_SET_PDEATHSIG, signum, 0, 0, 0)
    if os.getppid() != parent:  # the parent exited before the prctl call
        os._exit(128 + signum)


def descendants(root: int, excluded: Collection[int] = ()) -> list[int]:
    """Returns the pids below ``root``, parents first, without the subtrees of ``excluded``."""
    children = defaultdict(list)
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                with open(f"/proc/{entry}/stat", "rb") as file:
                    # ppid is the second field after the command name, which may contain ")".
                    parent = int(file.read().rpartition(b")")[2].split()[1])
            except (OSError, IndexError, ValueError):
                continue  # the process has just exited
            children[parent].append(int(entry))
    found: list[int] = []
    frontier = [root]
    while frontier:
        frontier = [pid for parent in frontier for pid in children[parent] if pid not in excluded]
        found += frontier
    return found


def frees_shared_memory(pid: int) -> bool:
    """Returns whether a process waits for its clients to exit, to delete their shared memory."""
    try:
        with open(f"/proc/{pid}/cmdline", "rb") as file:
            program, *arguments = file.read().split(b"\0")
    except OSError:
        return False
    if os.path.basename(program) == b"torch_shm_manager":
        return True
    return any(item.startswith(b"from multiprocessing.resource_tracker ") for item in arguments)


def signal_processes(pids: Collection[int], signum: int) -> None:
    """Sends ``signum`` to each process that still exists."""
    for pid in pids:
        try:
            os.kill(pid, signum)
        except (ProcessLookupError, PermissionError):
            pass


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
