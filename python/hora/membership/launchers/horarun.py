"""Under horarun: it tells each rank who it is, and anew whenever the ranks form another group."""

from __future__ import annotations

import array
import atexit
import contextlib
import ctypes
import os
import select
import socket
import stat
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from hora.errors import HoraError, PeerFailedError, UsageError, WaitTimeoutError
from hora.membership import launcher_protocol as protocol
from hora.membership.rendezvous.local_error_store import ancestors
from hora.membership.topology import Bootstrap, whole_number

VARIABLE = "HORA_BOOTSTRAP_FD"
LAUNCHER = "HORA_LAUNCHER"
_ANSWER_LIMIT_S = 5.0
_PIDFD_GETFD = 438  # the system call, which Python has no function for
_rank_pid: int | None = None  # of the process that has read its socket; a fork inherits both


def check_given(environ: Mapping[str, str], place: Sequence[str]) -> None:
    """Raises UsageError in a rank of horarun that has lost its socket: it would wait in vain.

    Not below a launcher that such a rank has started. ``place``: what horarun sets beside it.
    """
    if environ.get(LAUNCHER) == "horarun" and VARIABLE not in environ:
        raise UsageError(
            f"{VARIABLE} is not set, although horarun has started this process ({LAUNCHER} is "
            f"set): pass the variable and its descriptor on; {_how_alone(environ, place)}"
        )


def _how_alone(environ: Mapping[str, str], place: Sequence[str]) -> str:
    names = ", ".join(name for name in (VARIABLE, LAUNCHER, *place) if name in environ)
    return f"for a single process unset {names}"


class NoNextGroupError(PeerFailedError):
    """A rank has failed, and the job ends: it has to be elastic to go on."""


class ReleasedError(HoraError):
    """The job goes on without this process, which may end in order."""


class Launcher:
    """The rank's end of the socket between it and horarun. Owns the descriptor; one thread.

    The first document lies in the socket before the rank starts. Another one comes when the group
    is over: when one of its ranks has left it, and all that still run have asked for the next.
    ``place`` is what the last one says; its listener is closed when there is a newer one. A process
    that takes the place of one that has failed is told generation 0: it has to ask for the next.
    """

    def __init__(self, environ: Mapping[str, str], place: Sequence[str]) -> None:
        """Raises UsageError for anything but such a socket, unread. ``place``: as above."""
        global _rank_pid  # noqa: PLW0603
        value = environ[VARIABLE]
        fd = whole_number(VARIABLE, value, 3, (1 << 31) - 1)
        if not _is_socket(fd) and _rank_pid is None:
            fd = _borrowed(fd, value)
        if not _is_socket(fd) or _rank_pid not in (None, os.getpid()):
            raise UsageError(
                f"{VARIABLE}={value} is not an open socket in process {os.getpid()}: a forked or "
                "spawned worker is no rank, nor is what a wrapper starts without passing "
                f"descriptors on; {_how_alone(environ, place)}"
            )
        self._socket = socket.socket(fileno=fd)
        self._socket.setblocking(False)
        self._socket.set_inheritable(False)
        if (first := self._receive()) is None:
            self._socket.detach()  # it is another process's
            raise UsageError(
                f"{VARIABLE}={value} is already read: of each rank, only one process can "
                f"initialise hora; {_how_alone(environ, place)}"
            )
        atexit.register(self._socket.detach)  # open until the process is gone, as it has to be
        _rank_pid = os.getpid()
        self._is_awaited = False
        self._lost: protocol.PeerExited | None = None
        self._commits = 0  # in the current generation
        if not isinstance(first, protocol.Assignment):
            raise _protocol_mismatch()
        self.place = first.bootstrap

    def next(self, left: Bootstrap | None, timeout: float) -> Bootstrap:
        """Returns the place in the next group, or the one of today while that may still form.

        ``left``: this rank's place in the last group that did form. Waits for the other ranks;
        raises WaitTimeoutError that names those who neither ask nor end, PeerFailedError after a
        rank that failed, HoraError without a launcher.
        """
        while message := self._receive():  # replies to an interrupted call
            if isinstance(message, protocol.Assignment):
                self._assign(message)
        self._is_awaited, self._commits = False, 0
        self.send(protocol.JoinRequest(self.place.generation, joined=self.place is left))
        match reply := self._wait_for_reply(timeout):
            case protocol.Assignment():
                self._is_awaited = False  # the waiting processes are in the new generation
                self._assign(reply)
            case protocol.RanksMissing(description):
                raise WaitTimeoutError(
                    f"the ranks did not form a new group within {timeout:g} s: {description} "
                    "neither called init() again nor ended"
                )
            case protocol.TooFewRanks(available, min_size):
                raise WaitTimeoutError(
                    f"after {timeout:g} s there are only {available} of at least {min_size} ranks"
                )
            case protocol.Released():
                raise ReleasedError("this rank's host is no longer among those of the job")
            case protocol.JobFailed(description):
                raise NoNextGroupError(f"the ranks form no new group: {description}")
        return self.place

    @property
    def is_awaited(self) -> bool:
        """Whether processes wait to join or leave the group. Raises HoraError."""
        self._poll_notifications()
        return self._is_awaited

    @property
    def lost(self) -> str:
        """The description of ``exited_peer``, or "". Raises HoraError."""
        return peer.description if (peer := self.exited_peer) else ""

    @property
    def exited_peer(self) -> protocol.PeerExited | None:
        """A rank of the current generation that has exited, or None. Raises HoraError."""
        self._poll_notifications()
        return self._lost

    def count_commit(self) -> None:
        """Counts a commit, and reports progress at the second one. Raises HoraError."""
        self._commits += 1
        if self._commits == 2:
            self.send(protocol.MadeProgress())

    def say_met(self) -> None:
        """Reports that the rendezvous is complete. Raises HoraError."""
        self.send(protocol.RendezvousComplete())

    def say_imported(self, modules: str) -> None:
        """Reports the modules that a spare may import in advance. Raises HoraError."""
        self.send(protocol.PreloadModules(modules, os.getpid()))

    def say_failure(self, exit_code: int) -> None:
        """Reports that this rank exits with ``exit_code``. Raises HoraError."""
        self.send(protocol.Failure(exit_code))

    def say_consequence(self, of: int | None) -> None:
        """Reports that this rank fails because rank ``of`` has. Raises HoraError."""
        self.send(protocol.SecondaryFailure(() if of is None or of < 0 else (of,)))

    def say_unreachable(self, rank: int) -> None:
        """Reports that this rank cannot connect to ``rank``. Raises HoraError."""
        self.send(protocol.PeerUnreachable(rank))

    def send(self, message: protocol.Message) -> None:
        """Sends a message to horarun. Raises HoraError."""
        try:
            protocol.send_message(self._socket, message)
        except OSError as error:
            raise HoraError(f"horarun cannot be reached: {error.strerror}") from None

    def _assign(self, assignment: protocol.Assignment) -> None:
        old, self.place = self.place, assignment.bootstrap
        self._lost = None
        if old.listen_fd is not None:
            os.close(old.listen_fd)

    def _wait_for_reply(self, timeout: float) -> protocol.Message:
        deadline = time.monotonic() + timeout
        cancelled = False
        while True:
            if message := self._receive():
                if not self._handle_notification(message):
                    return message
                continue
            left_s = deadline - time.monotonic()
            if left_s > 0:
                poller = select.poll()
                poller.register(self._socket, select.POLLIN)
                poller.poll(left_s * 1000)
            elif cancelled:
                raise HoraError(f"horarun does not answer within {_ANSWER_LIMIT_S:g} s")
            else:
                cancelled = True
                self.send(protocol.CancelJoin())
                deadline = time.monotonic() + _ANSWER_LIMIT_S

    def _poll_notifications(self) -> None:
        while message := self._receive():
            self._handle_notification(message)

    def _handle_notification(self, message: protocol.Message) -> bool:
        """Records a notification. Returns False if ``message`` is a reply instead."""
        if isinstance(message, protocol.PeerExited):
            self._lost = message
        elif isinstance(message, protocol.MembershipChanged):
            self._is_awaited = True
        else:
            return False
        return True

    def _receive(self) -> protocol.Message | None:
        """Returns the next message, or None if none has arrived. Raises HoraError."""
        capacity = socket.CMSG_SPACE(array.array("i", [0]).itemsize)
        try:
            packet, ancillary, _, _ = self._socket.recvmsg(
                protocol.MESSAGE_LIMIT_BYTES, capacity, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return None
        except ConnectionResetError:  # horarun exited with unread messages
            packet, ancillary = b"", []
        except OSError as error:
            raise HoraError(f"horarun cannot be reached: {error.strerror}") from None
        if not packet:
            raise HoraError("horarun has ended: there is nobody who could tell the ranks' places")
        descriptors = array.array("i")
        for _, _, data in ancillary:
            descriptors.frombytes(data)
        try:
            return protocol.decode(packet, descriptors[0] if descriptors else None)
        except ValueError:
            for descriptor in descriptors:
                os.close(descriptor)
            raise _protocol_mismatch() from None


def _protocol_mismatch() -> UsageError:
    return UsageError(
        f"invalid message from horarun (expected protocol version {protocol.PROTOCOL_VERSION}). "
        "Install the same version of hora for horarun and for the ranks"
    )


def _is_socket(fd: int) -> bool:
    try:
        return stat.S_ISSOCK(os.fstat(fd).st_mode)
    except OSError:
        return False


def _borrowed(fd: int, value: str) -> int:
    """The same socket of an ancestor: a driver, say, that starts the script and closes files.

    -1 where there is none, or the kernel does not let one process have another's.
    """
    for one in ancestors():
        with contextlib.suppress(OSError):
            given = f"{VARIABLE}={value}".encode()
            if given not in Path(f"/proc/{one.pid}/environ").read_bytes().split(b"\0"):
                break
            if not stat.S_ISSOCK(os.stat(f"/proc/{one.pid}/fd/{fd}").st_mode):
                continue
            process = os.pidfd_open(one.pid)
            try:
                return int(ctypes.CDLL(None).syscall(_PIDFD_GETFD, process, fd, 0))
            finally:
                os.close(process)
    return -1
