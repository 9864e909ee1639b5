"""``horarun --adopt``: a new launcher takes over the job of a launcher that was killed.

The job listens on an *adoption socket*, a Unix socket whose name is derived from the user, the
working directory and the ranks' command. The new launcher sends its stdout and stderr, and then one
byte for each signal that it receives. The job replies ``ACCEPTED``, and finally sends its exit
code. ``parent_watch`` implements the job's side.
"""

from __future__ import annotations

import errno
import hashlib
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Sequence

from hora.errors import UsageError
from hora.launch.output.terminal import STDERR, STDOUT
from hora.launch.ranks.signals import SignalPipe, launcher_signals

ACCEPTED = b"accepted"
_REPLY_TIMEOUT_S = 10.0
_CREDENTIALS = struct.Struct("iII")  # pid, uid, gid


def open_adoption_socket(command: Sequence[str]) -> socket.socket | None:
    """Returns the listening adoption socket, or None if the same job is already running."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        listener.bind(_socket_name(command))
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            return None
        raise
    listener.listen()
    return listener


def is_same_user(connection: socket.socket) -> bool:
    """Returns whether the peer runs as this user. Abstract sockets have no access control."""
    peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return bool(_CREDENTIALS.unpack(peer)[1] == os.geteuid())


def adopt(command: Sequence[str]) -> int:
    """Acts as the launcher of the running job and returns its exit code. Raises UsageError."""
    watched = launcher_signals() - {signal.SIGCHLD}
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        signal.pthread_sigmask(signal.SIG_BLOCK, watched)
        _request_adoption(connection, command)
        signals = SignalPipe()  # a handler would not run for a signal just before the wait
        fds = [connection.fileno(), signals.fileno()]
        try:
            while fds[0] not in select.select(fds, [], [])[0]:
                for signum in filter(watched.__contains__, signals.read()):
                    connection.send(bytes([signum]))
                    if signum == signal.SIGTSTP:  # the shell waits for this process to stop
                        os.kill(os.getpid(), signal.SIGSTOP)
            return int(connection.recv(16))
        except (OSError, ValueError):
            print("hora: the process that ran the job was killed, with its ranks", file=sys.stderr)
            return 128 + signal.SIGKILL
        finally:
            signal.pthread_sigmask(signal.SIG_BLOCK, watched)


def _request_adoption(connection: socket.socket, command: Sequence[str]) -> None:
    job = f"--adopt: the same command is already running in {os.getcwd()}"
    connection.settimeout(_REPLY_TIMEOUT_S)
    try:
        connection.connect(_socket_name(command))
        if not is_same_user(connection):
            raise UsageError(
                f"{job}, but another user owns its socket. Start this job from another directory"
            )
        socket.send_fds(connection, [b"adopt"], [STDOUT, STDERR])
        if connection.recv(len(ACCEPTED)) != ACCEPTED:
            raise UsageError(f"{job}, and its horarun is alive; leave out --adopt for a second job")
    except OSError as error:
        raise UsageError(f"{job}, but does not answer ({error}); try again") from None
    connection.settimeout(None)


def _socket_name(command: Sequence[str]) -> str:
    job = ascii([os.geteuid(), os.getcwd(), *command])
    return f"\0hora-job-{hashlib.sha256(job.encode()).hexdigest()}"
