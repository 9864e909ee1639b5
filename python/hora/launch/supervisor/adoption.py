"""``horarun --adopt``: how a launcher finds the job of one that was killed, and takes its place.

The job listens at a *door*, a Unix socket whose name comes of the user, the folder and the ranks'
command. The new launcher sends its stdout and stderr, and then each signal that it gets as a byte.
The job answers ``WELCOME``, and at its end its exit code. ``parent_fd.py`` is the job's side.
"""

from __future__ import annotations

import errno
import hashlib
import os
import signal
import socket
import struct
import sys
from collections.abc import Sequence
from types import FrameType

from hora.errors import UsageError
from hora.launch.output.terminal import STDERR, STDOUT
from hora.launch.ranks.signals import launcher_signals

WELCOME = b"welcome"
_ANSWER_LIMIT_S = 10.0
_CREDENTIALS = struct.Struct("iII")  # process, user, group


def open_adoption_socket(command: Sequence[str]) -> socket.socket | None:
    """The door of a new job; None where such a job runs already."""
    door = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        door.bind(_name(command))
    except OSError as error:
        door.close()
        if error.errno == errno.EADDRINUSE:
            return None
        raise
    door.listen()
    return door


def is_same_user(line: socket.socket) -> bool:
    """Whether the other end is: everybody can reach a door, or take its name."""
    peer = line.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(peer)[1] == os.geteuid())


def adopt(command: Sequence[str]) -> int:
    """Is the launcher of the job that runs; returns its exit code. Raises UsageError."""

    def pass_on(signum: int, _: FrameType | None) -> None:
        line.send(bytes([signum]))
        if signum == signal.SIGTSTP:
            os.kill(os.getpid(), signal.SIGSTOP)  # for the shell, which waits for that

    watched = launcher_signals() - {signal.SIGCHLD}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as line:
        signal.pthread_sigmask(signal.SIG_BLOCK, watched)
        _knock(line, command)
        for signum in watched:
            signal.signal(signum, pass_on)
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, watched)
            return int(line.recv(16))
        except (OSError, ValueError):
            print("hora: the process that ran the job was killed, with its ranks", file=sys.stderr)
            return 128 + signal.SIGKILL
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, watched)


def _knock(line: socket.socket, command: Sequence[str]) -> None:
    job = f"--adopt: the same command runs in {os.getcwd()} already"
    line.settimeout(_ANSWER_LIMIT_S)
    try:
        line.connect(_name(command))
        if not is_same_user(line):
            raise UsageError(f"{job}, as another user claims; start it from another folder")
        socket.send_fds(line, [b"adopt"], [STDOUT, STDERR])
        if line.recv(len(WELCOME)) != WELCOME:
            raise UsageError(f"{job}, and its horarun lives; leave out --adopt for a second job")
    except OSError as error:
        raise UsageError(f"{job}, but does not answer ({error}); try again") from None
    line.settimeout(None)


def _name(command: Sequence[str]) -> str:
    job = ascii([os.geteuid(), os.getcwd(), *command])
    return f"\0hora-job-{hashlib.sha256(job.encode()).hexdigest()}"
