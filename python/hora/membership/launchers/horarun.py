"""Under horarun: it tells each rank who it is, and anew whenever the ranks form another group."""

from __future__ import annotations

import array
import atexit
import contextlib
import ctypes
import json
import os
import select
import socket
import stat
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hora.errors import HoraError, PeerFailedError, UsageError, WaitTimeoutError
from hora.membership.launcher_protocol import MESSAGE_LIMIT_BYTES, read_document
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
        if (told := self._receive()) is None:
            self._socket.detach()  # it is another process's
            raise UsageError(
                f"{VARIABLE}={value} is already read: of each rank, only one process can "
                f"initialise hora; {_how_alone(environ, place)}"
            )
        atexit.register(self._socket.detach)  # open until the process is gone, as it has to be
        _rank_pid = os.getpid()
        self._is_awaited = False
        self._lost = ""
        self._commits = 0  # in the group of today
        self.place = read_document(*told)

    def next(self, left: Bootstrap | None, timeout: float) -> Bootstrap:
        """Returns the place in the next group, or the one of today while that may still form.

        ``left``: this rank's place in the last group that did form. Waits for the other ranks;
        raises WaitTimeoutError that names those who neither ask nor end, PeerFailedError after a
        rank that failed, HoraError without a launcher.
        """
        while told := self._receive():  # for a call that was interrupted
            if b'"version"' in told[0]:
                self._move(*told)
        self._is_awaited, self._commits = False, 0
        self._say(knows=self.place.generation, has_met=self.place is left)
        message, listen_fd = self._await(timeout)
        answer = json.loads(message)
        if "missing" in answer:
            raise WaitTimeoutError(
                f"the ranks did not form a new group within {timeout:g} s: {answer['missing']} "
                "neither called init() again nor ended"
            )
        if "released" in answer:
            raise ReleasedError("this rank's host is no longer among those of the job")
        if "few" in answer:
            raise WaitTimeoutError(f"after {timeout:g} s there are only {answer['few']}")
        if "failed" in answer:
            raise NoNextGroupError(f"the ranks form no new group: {answer['failed']}")
        if "stays" not in answer:
            self._is_awaited = False  # who waited for the group is in it
            self._move(message, listen_fd)
        return self.place

    @property
    def is_awaited(self) -> bool:
        """Whether somebody waits for the ranks to form another group. Raises HoraError."""
        self._take_news()
        return self._is_awaited

    @property
    def lost(self) -> str:
        """Who of the group of today is gone, and how; "" if nobody is. Raises HoraError."""
        self._take_news()
        return self._lost

    def count_commit(self) -> None:
        """Between two commits, this process has brought the job forward. Raises HoraError."""
        self._commits += 1
        if self._commits == 2:
            self._say(has_worked=True)

    def say_met(self) -> None:
        """The ranks are together: none of them waits for this one to come. Raises HoraError."""
        self._say(has_met=True)

    def say_imported(self, modules: str) -> None:
        """Another process may import these and wait for this one's place. Raises HoraError."""
        self._say(imported=modules, pid=os.getpid())

    def say_failure(self, exit_code: int) -> None:
        """This rank ends with ``exit_code`` once its threads have ended. Raises HoraError."""
        self._say(fails_with=exit_code)

    def say_consequence(self, of: int | None) -> None:
        """This rank fails because that one has: horarun blames it. Raises HoraError."""
        self._say(is_consequence=True, of=of)

    def say_unreachable(self, rank: int) -> None:
        """This rank does not reach that one, which may do so as little. Raises HoraError."""
        self._say(cannot_reach=rank)

    def _move(self, message: bytes, listen_fd: int | None) -> None:
        old, self.place = self.place, read_document(message, listen_fd)
        self._lost = ""
        if old.listen_fd is not None:
            os.close(old.listen_fd)

    def _await(self, timeout: float) -> tuple[bytes, int | None]:
        deadline = time.monotonic() + timeout
        gives_up = False
        while True:
            if told := self._receive():
                if not self._note(told[0]):
                    return told
                continue
            left_s = deadline - time.monotonic()
            if left_s > 0:
                poller = select.poll()
                poller.register(self._socket, select.POLLIN)
                poller.poll(left_s * 1000)
            elif gives_up:
                raise HoraError(f"horarun does not answer within {_ANSWER_LIMIT_S:g} s")
            else:
                gives_up = True
                self._say(gives_up=True)
                deadline = time.monotonic() + _ANSWER_LIMIT_S

    def _take_news(self) -> None:
        while told := self._receive():
            self._note(told[0])

    def _note(self, message: bytes) -> bool:
        """Whether this was no answer, but news."""
        if message.startswith(b'{"lost"'):
            self._lost = json.loads(message)["lost"]
            return True
        is_news = b'"awaited"' in message
        self._is_awaited |= is_news
        return is_news

    def _say(self, **words: Any) -> None:
        try:
            self._socket.send(json.dumps(words).encode())
        except OSError as error:
            raise HoraError(f"horarun cannot be reached: {error.strerror}") from None

    def _receive(self) -> tuple[bytes, int | None] | None:
        """The next message and a descriptor that came with it; None when there is none yet."""
        room = socket.CMSG_SPACE(array.array("i", [0]).itemsize)
        try:
            message, beside, _, _ = self._socket.recvmsg(
                MESSAGE_LIMIT_BYTES, room, socket.MSG_CMSG_CLOEXEC
            )
        except BlockingIOError:
            return None
        except ConnectionResetError:  # with something unread
            message, beside = b"", []
        except OSError as error:
            raise HoraError(f"horarun cannot be reached: {error.strerror}") from None
        if not message:
            raise HoraError("horarun has ended: there is nobody who could tell the ranks' places")
        descriptors = array.array("i")
        for _, _, data in beside:
            descriptors.frombytes(data)
        return message, (descriptors[0] if descriptors else None)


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
