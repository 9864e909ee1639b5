"""The store in which the ranks describe themselves to rank 0 and receive its reply."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import asdict, dataclass, fields

from hora._internal.running_clock import RunningClock
from hora.errors import ErrorReason, UsageError
from hora.membership.processes import machine_id

NO_REPLY = "rank 0 has not published an address"
_ERROR_POLL_S = 0.2


class PeerReportedError(UsageError):
    """An init failure that was already published to all ranks and need not be reported again."""

    def __init__(self, message: str) -> None:
        super().__init__(message, reason=ErrorReason.PEER_INIT_FAILED)


def init_failure_message(cause: object, rank: int | None = None) -> str:
    """Returns the message that tells other ranks why this process does not join."""
    subject = "a process" if rank is None else f"rank {rank}"
    return f"{subject} on {socket.gethostname()} cannot join: {cause}"


def host_identity() -> str:
    """Returns an id that is equal for ranks that can share Unix sockets and memory."""
    return f"{machine_id()}/{os.stat('/proc/self/ns/net').st_ino}"


@dataclass(frozen=True)
class RankRecord:
    """A rank's description of itself.

    Attributes:
        local_size: 0 if the launcher does not say which ranks share a host.
        host: The result of ``host_identity``.
        address: The host's address, for rank 0, which may be unable to resolve ``host_name``.
        key_check: The fingerprint of the rank's job key, if it has one.
    """

    rank: int
    local_rank: int = 0
    local_size: int = 0
    host: str = ""
    host_name: str = ""
    address: str = ""
    key_check: str = ""
    user: int = 0
    version: str = ""

    def to_json(self) -> str:
        """Returns the record as one line."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> RankRecord:
        """Parses the result of ``to_json``. Ignores the fields that other versions have added."""
        values = json.loads(text)
        return cls(**{each.name: values[each.name] for each in fields(cls) if each.name in values})


class BootstrapStore(ABC):
    """A store that the ranks of one job share until their rendezvous completes.

    Rank 0 calls ``gather`` and then ``reply``; every other rank calls ``request``. ``gather`` and
    ``request`` block. They time out ``timeout`` seconds after construction, and raise
    PeerReportedError as soon as any rank publishes an error. One thread calls these three
    methods; any thread may call the others.
    """

    def __init__(self, timeout: float, local_error: Callable[[], str]) -> None:
        """``local_error`` returns an error that only this host knows of, or ""."""
        self._timeout = timeout
        self._clock = RunningClock()
        self._local_error = local_error
        self._is_cancelled = threading.Event()

    @abstractmethod
    def gather(self, own: RankRecord, size: int) -> list[RankRecord]:
        """Returns the records in rank order.

        A store may omit the records that have a ``local_rank`` above 0.
        """

    @abstractmethod
    def reply(self, text: str) -> None:
        """Publishes the result of every ``request``."""

    @abstractmethod
    def request(self, own: RankRecord, size: int) -> str:
        """Publishes this rank's record and returns the reply of rank 0."""

    @abstractmethod
    def publish_error(self, message: str) -> None:
        """Publishes to all ranks why one rank will not join."""

    @abstractmethod
    def clear(self) -> None:
        """Removes the reply and the records, but not the errors."""

    @abstractmethod
    def _published_error(self) -> str:
        """Returns an error that any rank has published, or ""."""

    def local_address(self) -> str:
        """Returns the address at which rank 0 can reach this host, or "" to use the host name.

        As in Gloo, this host resolves its own name, which in a container only it can do.
        """
        with contextlib.suppress(OSError):
            for *_, address in socket.getaddrinfo(socket.gethostname(), None):
                found = ipaddress.ip_address(address[0])
                if not (found.is_loopback or found.is_link_local):
                    return str(found)
        return ""

    def error(self) -> str:
        """Returns a published error, or "". Forwards a local error to the other hosts."""
        return self._published_error() or self._forward_local_error()

    def wait_for_error(self) -> str:
        """Blocks rank 0 until an error is published, and returns it. Returns "" if cancelled.

        This version polls, for stores without notifications, such as a shared file system.
        """
        while not self._is_cancelled.wait(_ERROR_POLL_S):
            if message := self._published_error():
                return message
        return ""

    def cancel_wait(self) -> None:
        """Ends the present or next ``wait_for_error``."""
        self._is_cancelled.set()

    def withdraw_reply(self) -> None:
        """Makes late ranks find an error instead of the reply, even if that error is local."""
        with contextlib.suppress(OSError, RuntimeError):  # Then late ranks fail too.
            self.error()
        self.clear()

    def _forward_local_error(self) -> str:
        if message := self._local_error():
            self.publish_error(message)
        return message
