"""The outer of the launcher's two processes: it watches the inner one and cleans up after it.

The guardian is the process the user sees and signals. It holds one end of a pipe (the lifeline):
when the guardian is killed, even by SIGKILL, the inner process reads end of file and ends the job,
or waits for another launcher to adopt it.

When the inner process is killed, the kernel ends the ranks (parent-death signal), and the guardian,
being the next subreaper up, adopts and ends what they leave behind. Of an elastic job it has the
memory of the commits, and starts another inner process, whose ranks go on from there.
"""

from __future__ import annotations

import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Collection

from hora.launch.ranks.process_tree import become_subreaper, descendants, kill_descendants
from hora.launch.ranks.signals import launcher_signals

_CLEANUP_DEADLINE_S = 10.0
_EXIT_SOFTWARE = 70  # sysexits.h: an error in the launcher itself
_MAX_EARLY_EXITS = 3
_EARLY_EXIT_S = 60.0  # after the start of an inner process


def run_supervised(work: Callable[[int], int], *, goes_on: bool = False) -> int:
    """Runs ``work(lifeline_fd)`` in a child and returns its exit code, or 128 + n for a signal.

    ``goes_on``: after a signal it is run again, unless that happens again and again.

    SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2, Ctrl-Z and fg are passed on. The child is in a
    session of its own, so that a terminal's Ctrl-C reaches it once, through here.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _open_standard_descriptors()
    spare = frozenset(descendants(os.getpid()))  # `sleep 9 & exec horarun …`: not ours to end
    become_subreaper()
    watched = launcher_signals()
    signal.pthread_sigmask(signal.SIG_BLOCK, watched)
    early_ends = 0
    while True:
        began = time.monotonic()
        lifeline_read, lifeline_write = os.pipe()
        inner = os.fork()
        if inner == 0:
            os.close(lifeline_write)
            _run_inner(work, lifeline_read)
        os.close(lifeline_read)
        code = _watch(inner, watched, spare)
        os.close(lifeline_write)
        early_ends = early_ends + 1 if time.monotonic() - began < _EARLY_EXIT_S else 1
        if code >= 0 or not goes_on or early_ends == _MAX_EARLY_EXITS:
            return 128 - code if code < 0 else code
        print("hora: the ranks start again, from their last commit", file=sys.stderr)


def _run_inner(work: Callable[[int], int], parent_fd: int) -> None:
    code = _EXIT_SOFTWARE
    try:
        os.setsid()
        become_subreaper()
        code = work(parent_fd)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _watch(inner: int, watched: Collection[signal.Signals], spare: Collection[int]) -> int:
    """Returns its exit code, or -n for a signal, when nothing of it is left."""
    while True:
        signum = signal.sigwait(watched)
        if signum != signal.SIGCHLD:
            os.kill(inner, signum)  # a zombie at worst: only the wait below frees the number
            if signum == signal.SIGTSTP:
                os.kill(os.getpid(), signal.SIGSTOP)  # for the shell, which waits for that
            continue
        pid, status = os.waitpid(inner, os.WNOHANG)
        if pid == inner:
            break
    code = os.waitstatus_to_exitcode(status)
    if code >= 0 and code != _EXIT_SOFTWARE:
        return code
    if code < 0:
        name = signal.Signals(-code).name
        print(f"hora: the launcher was ended by {name}; ending its ranks", file=sys.stderr)
    left = kill_descendants(spare, _CLEANUP_DEADLINE_S)
    if left:
        print(f"hora: could not end processes {left}", file=sys.stderr)
        return abs(code) + 128 * (code < 0)
    return code


def _open_standard_descriptors() -> None:
    """Gives 0, 1 and 2 to /dev/null where they are closed, lest a pipe of ours get the number."""
    while (fd := os.open(os.devnull, os.O_RDWR)) < 3:
        os.set_inheritable(fd, True)
    os.close(fd)
