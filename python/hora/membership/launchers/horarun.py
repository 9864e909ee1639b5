"""Ranks started by horarun, which sends a bootstrap for each generation over a socket."""

from __future__ import annotations

import array
import atexit
import contextlib
import ctypes
import os
import select
import socket
import stat
from collections.abc import Mapping
from pathlib import Path

from hora._internal.running_clock import RunningClock
from hora.errors import HoraError, PeerFailedError, UsageError, WaitTimeoutError
from hora.membership import launcher_protocol as protocol
from hora.membership.launchers.cluster_task import ClusterTaskLauncher
from hora.membership.launchers.launcher import Launcher, parse_int
from hora.membership.launchers.torchrun import TOPOLOGY_VARIABLES, is_under_torchrun
from hora.membership.processes import ancestors
from hora.membership.topology import Bootstrap

VARIABLE = "HORA_BOOTSTRAP_FD"
LAUNCHER = "HORA_LAUNCHER"
ELASTIC_TIMEOUT = "HORA_ELASTIC_TIMEOUT_SECONDS"
_REPLY_TIMEOUT_S = 5.0
_SYS_PIDFD_GETFD = 438  # Python has no wrapper for this system call.
_rank_pid: int | None = None  # The pid that has read the socket; detects forked children.


class NoNextGroupError(PeerFailedError):
    """A rank has failed and the job ends, because it is not elastic or cannot recover."""


class ReleasedError(HoraError):
    """The job continues without this process, which may exit normally."""


class HorarunLauncher(Launcher):
    """A rank's connection to horarun. Owns the rank's end of the socket.

    The first assignment is in the socket before the rank starts. The next one arrives after a rank
    has left the group and all running ranks have asked to join again. A process that replaces a
    failed rank is assigned generation 0 and must ask for the next generation.

    Every method that uses the socket raises HoraError if horarun has exited.
    """

    name = "horarun"
    variables = (VARIABLE, LAUNCHER)

    def __init__(self, environ: Mapping[str, str]) -> None:
        super().__init__(environ)
        self._membership_changed = False
        self._exited_peer: protocol.PeerExited | None = None
        self._commits = 0  # The count for the current generation.
        self.follows_commits = False  # The job has commits that this process has not loaded.

    @classmethod
    def matches(cls, environ: Mapping[str, str]) -> bool:
        """Returns whether this is a rank of horarun, and not of a launcher that a rank started."""
        is_nested = is_under_torchrun(environ) or ClusterTaskLauncher.matches(environ)
        return VARIABLE in environ or (environ.get(LAUNCHER) == "horarun" and not is_nested)

    def current_assignment(self) -> Bootstrap:
        """Returns the current bootstrap without asking for a new generation. Never blocks."""
        return super().connect(timeout=0)

    def connect(self, timeout: float) -> Bootstrap:
        """Returns the current bootstrap or, if this rank has left its group, waits for the next.

        Raises WaitTimeoutError if ranks neither rejoin nor exit, NoNextGroupError if the job ends,
        and ReleasedError if it continues without this process.
        """
        bootstrap = self.current_assignment()
        if self.has_left:
            timeout = max(timeout, float(os.environ.get(ELASTIC_TIMEOUT, "0")))
            bootstrap = self._join_next_generation(bootstrap, timeout)
            self.has_joined = self.has_left = False
        return bootstrap

    def on_rendezvous_complete(self) -> None:
        """Notifies horarun that no peer waits for this rank any longer."""
        if not self.has_joined:
            # horarun has exited, which also ends this process.
            with contextlib.suppress(HoraError):
                self.send(protocol.RendezvousComplete())
        super().on_rendezvous_complete()

    def has_membership_changed(self) -> bool:
        """Returns whether processes wait to join or leave the group."""
        self._poll_notifications()
        return self._membership_changed

    def exited_peer(self) -> protocol.PeerExited | None:
        """Returns a rank of the current generation that has exited, or None."""
        self._poll_notifications()
        return self._exited_peer

    def count_commit(self) -> None:
        """Counts a commit. Reports only the first two commits of a generation."""
        self._commits += 1
        if self._commits == 1:
            self.send(protocol.Committed())
        elif self._commits == 2:
            self.send(protocol.MadeProgress())

    def send(self, message: protocol.Message) -> None:
        """Sends a message to horarun."""
        try:
            protocol.send_message(self._socket, message)
        except OSError as error:
            raise HoraError(f"horarun cannot be reached: {error.strerror}") from None

    def _connect(self, timeout: float) -> Bootstrap:
        global _rank_pid  # noqa: PLW0603
        names = [name for name in (*self.variables, *TOPOLOGY_VARIABLES) if name in self.environ]
        hint = f"for a single process unset {', '.join(names)}"
        if (value := self.environ.get(VARIABLE)) is None:
            raise UsageError(
                f"{VARIABLE} is not set, although horarun has started this process ({LAUNCHER} is "
                f"set): pass the variable and its descriptor on; {hint}"
            )
        fd = parse_int(VARIABLE, value, 3, (1 << 31) - 1)
        if not _is_socket(fd) and _rank_pid is None:
            fd = _duplicate_from_ancestor(fd, value)
        if not _is_socket(fd) or _rank_pid not in (None, os.getpid()):
            raise UsageError(
                f"{VARIABLE}={value} is not an open socket in process {os.getpid()}: a forked or "
                "spawned worker is not a rank, and a wrapper must pass descriptors on to the "
                f"script; {hint}"
            )
        self._socket = socket.socket(fileno=fd)
        self._socket.setblocking(False)
        self._socket.set_inheritable(False)
        if (first := self._receive()) is None:
            self._socket.detach()  # The socket belongs to another process.
            raise UsageError(
                f"{VARIABLE}={value} was already read: only one process per rank can initialize "
                f"hora; {hint}"
            )
        atexit.register(self._socket.detach)  # Keep the socket open until the process exits.
        _rank_pid = os.getpid()
        if not isinstance(first, protocol.Assignment):
            raise _protocol_mismatch()
        self.has_left = first.bootstrap.generation == 0
        return first.bootstrap

    def _join_next_generation(self, current: Bootstrap, timeout: float) -> Bootstrap:
        """Returns the next bootstrap, or ``current`` if that generation can still form."""
        while message := self._receive():  # Replies to a call that was interrupted.
            if isinstance(message, protocol.Assignment):
                current = self._assign(message)
            self.follows_commits |= isinstance(message, protocol.Committed)
        self._membership_changed, self._commits = False, 0
        self.send(protocol.JoinRequest(current.generation, joined=self.has_joined))
        match reply := self._wait_for_reply(timeout):
            case protocol.Assignment():
                self._membership_changed = False  # The waiting processes are in this generation.
                return self._assign(reply)
            case protocol.RanksMissing(description):
                raise WaitTimeoutError(
                    f"the ranks did not form a new group within {timeout:g} s: {description} "
                    "neither called init() again nor exited"
                )
            case protocol.TooFewRanks(available, min_size):
                raise WaitTimeoutError(
                    f"after {timeout:g} s there are only {available} of at least {min_size} ranks"
                )
            case protocol.Released():
                raise ReleasedError("this rank's host was removed from the job")
            case protocol.JobFailed(description):
                raise NoNextGroupError(f"the ranks cannot form a new group: {description}")
        return current

    def _assign(self, assignment: protocol.Assignment) -> Bootstrap:
        old, self.bootstrap = self.bootstrap, assignment.bootstrap
        self._exited_peer, self.has_joined = None, False
        if old and old.listen_fd is not None:
            os.close(old.listen_fd)
        return assignment.bootstrap

    def _wait_for_reply(self, timeout: float) -> protocol.Message:
        clock = RunningClock()
        deadline = clock.now() + timeout
        cancelled = False
        while True:
            if message := self._receive():
                if not self._handle_notification(message):
                    return message
                continue
            remaining_s = deadline - clock.now()
            if remaining_s > 0:
                poller = select.poll()
                poller.register(self._socket, select.POLLIN)
                poller.poll(min(remaining_s, clock.period_s) * 1000)
            elif cancelled:
                raise HoraError(f"timed out after {_REPLY_TIMEOUT_S:g} s: horarun does not answer")
            else:
                cancelled = True
                self.send(protocol.CancelJoin())
                deadline = clock.now() + _REPLY_TIMEOUT_S

    def _poll_notifications(self) -> None:
        while message := self._receive():
            self._handle_notification(message)

    def _handle_notification(self, message: protocol.Message) -> bool:
        """Records a notification. Returns False if ``message`` is a reply instead."""
        if isinstance(message, protocol.PeerExited):
            self._exited_peer = message
        elif isinstance(message, protocol.MembershipChanged):
            self._membership_changed = True
        elif isinstance(message, protocol.Committed):
            self.follows_commits = True
        else:
            return False
        return True

    def _receive(self) -> protocol.Message | None:
        """Returns the next message, or None if none has arrived."""
        capacity = socket.CMSG_SPACE(array.array("i", [0]).itemsize)
        try:
            packet, ancillary, _, _ = self._socket.recvmsg(
                protocol.MESSAGE_LIMIT_BYTES, capacity, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return None
        except ConnectionResetError:  # horarun exited with unread messages.
            packet, ancillary = b"", []
        except OSError as error:
            raise HoraError(f"horarun cannot be reached: {error.strerror}") from None
        if not packet:
            raise HoraError("connection closed: horarun has exited, so no group can be formed")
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


def _duplicate_from_ancestor(fd: int, value: str) -> int:
    """Returns a copy of an ancestor's socket, for wrappers that close inherited descriptors.

    Returns -1 if no ancestor has it or the kernel denies access.
    """
    for pid, _, _ in ancestors():
        with contextlib.suppress(OSError):
            environ = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
            if f"{VARIABLE}={value}".encode() not in environ:
                break
            if not stat.S_ISSOCK(os.stat(f"/proc/{pid}/fd/{fd}").st_mode):
                continue
            process = os.pidfd_open(pid)
            try:
                return int(ctypes.CDLL(None).syscall(_SYS_PIDFD_GETFD, process, fd, 0))
            finally:
                os.close(process)
    return -1
