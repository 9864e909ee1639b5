"""The supervisor: the outer launcher process, which cleans up after the child that runs the job.

The supervisor is the process that the user sees and signals. It holds the write end of a pipe. If
it is killed, even by SIGKILL, the child reads EOF and ends the job or waits for an adoption.

If the child is killed, the kernel kills the ranks through their parent-death signal, and the
supervisor, as the next subreaper, kills their descendants. In an elastic job it also holds the
checkpoint memory, and starts a new child whose ranks resume from it.
"""

from __future__ import annotations

import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Collection

from hora.launch.ranks.exit_status import shell_code
from hora.launch.ranks.process_tree import become_subreaper, descendants, kill_descendants
from hora.launch.ranks.signals import launcher_signals

_CLEANUP_TIMEOUT_S = 10.0
_EXIT_SOFTWARE = 70  # EX_SOFTWARE in sysexits.h: a bug in the launcher
_MAX_EARLY_EXITS = 3
_EARLY_EXIT_S = 60.0  # an exit this soon after the start counts as early


def run_supervised(work: Callable[[int], int], *, restart: bool = False) -> int:
    """Runs ``work(parent_fd)`` in a child and returns its exit code, or 128 + n for signal n.

    With ``restart``, a child killed by a signal is restarted, unless it repeatedly dies early.
    SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2, SIGTSTP and SIGCONT are forwarded. The child has its
    own session, so that it receives a terminal's Ctrl-C only once, from the supervisor.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _open_standard_descriptors()
    # Children that predate the launcher, as in `sleep 9 & exec horarun ...`, must not be killed.
    excluded = frozenset(descendants(os.getpid()))
    become_subreaper()
    watched = launcher_signals()
    signal.pthread_sigmask(signal.SIG_BLOCK, watched)
    early_exits = 0
    while True:
        start_time = time.monotonic()
        read_end, write_end = os.pipe()
        child = os.fork()
        if child == 0:
            os.close(write_end)
            _run_child(work, read_end)
        os.close(read_end)
        code = _wait_for_child(child, watched, excluded)
        os.close(write_end)
        early_exits = early_exits + 1 if time.monotonic() - start_time < _EARLY_EXIT_S else 1
        if code >= 0 or not restart or early_exits == _MAX_EARLY_EXITS:
            return shell_code(code)
        print("hora: restarting the ranks from their last commit", file=sys.stderr)


def _run_child(work: Callable[[int], int], parent_fd: int) -> None:
    code = _EXIT_SOFTWARE
    try:
        os.setsid()
        become_subreaper()
        code = work(parent_fd)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _wait_for_child(
    child: int, watched: Collection[signal.Signals], excluded: Collection[int]
) -> int:
    """Returns the child's exit code, or -n for signal n, once its descendants are gone too."""
    while True:
        signum = signal.sigwait(watched)
        if signum != signal.SIGCHLD:
            os.kill(child, signum)  # the pid stays valid until the waitpid below
            if signum == signal.SIGTSTP:
                os.kill(os.getpid(), signal.SIGSTOP)  # the shell waits for this process to stop
            continue
        pid, status = os.waitpid(child, os.WNOHANG)
        if pid == child:
            break
    code = os.waitstatus_to_exitcode(status)
    if code >= 0 and code != _EXIT_SOFTWARE:
        return code
    if code < 0:
        name = signal.Signals(-code).name
        print(f"hora: the launcher was killed by {name}; killing its ranks", file=sys.stderr)
    survivors = kill_descendants(excluded, _CLEANUP_TIMEOUT_S)
    if survivors:
        print(f"hora: could not kill processes {survivors}", file=sys.stderr)
        return shell_code(code)
    return code


def _open_standard_descriptors() -> None:
    """Opens /dev/null on closed descriptors 0 to 2, so that no pipe gets one of these numbers."""
    while (fd := os.open(os.devnull, os.O_RDWR)) < 3:
        os.set_inheritable(fd, True)
    os.close(fd)
