"""The key-value store through which ranks agree on an endpoint and exchange host information."""

from __future__ import annotations

import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any, TypeVar

from hora.errors import ErrorReason, UsageError

_T = TypeVar("_T")

# The store's keys. RANKS is used only if the launcher does not say which ranks share a host.
ENDPOINT, HOSTS, RANKS = "meet", "host", "rank"


class PeerReportedError(UsageError):
    """An init failure that was already published to all ranks and need not be reported again."""

    def __init__(self, message: str) -> None:
        super().__init__(message, reason=ErrorReason.PEER_INIT_FAILED)


def init_failure_message(cause: object, rank: int | None = None) -> str:
    """Returns the message that tells other ranks why this process does not join."""
    subject = "a process" if rank is None else f"rank {rank}"
    return f"{subject} on {socket.gethostname()} cannot join: {cause}"


class BootstrapStore(ABC):
    """A store that the ranks of one job share until their rendezvous completes.

    A key holds either one value (``set``, ``get``, ``wait``) or a list of records (``add_record``,
    ``records``). Only the ``wait`` methods block. They all time out ``timeout`` seconds after
    construction, and raise PeerReportedError as soon as any rank publishes an error. ``error`` and
    ``clear`` may be called from any thread, the other methods from one thread.
    """

    _FIRST_POLL_S: float
    _MAX_POLL_S: float

    def __init__(self, timeout: float, local_error: Callable[[], str]) -> None:
        """``local_error`` returns an error that only this host knows of, or ""."""
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout
        self._local_error = local_error

    @abstractmethod
    def set(self, key: str, value: str) -> None:
        """Sets the value of ``key``. Only one rank may set each key."""

    @abstractmethod
    def get(self, key: str) -> str | None:
        """Returns the value of ``key``, or None if it is unset or left over from an earlier run."""

    @abstractmethod
    def add_record(self, key: str, rank: int, record: dict[str, Any]) -> None:
        """Adds the record of ``rank`` to the list under ``key``."""

    @abstractmethod
    def records(self, key: str) -> list[dict[str, Any]]:
        """Returns the records added so far. A rank's later record supersedes its earlier one."""

    @abstractmethod
    def publish_error(self, message: str) -> None:
        """Publishes to all ranks why one rank will not join."""

    @abstractmethod
    def clear(self) -> None:
        """Removes the values and records, but not the errors."""

    @abstractmethod
    def _published_error(self) -> str:
        """Returns an error that any rank has published, or ""."""

    @abstractmethod
    def _timeout_error(self, pending: str) -> Exception:
        """Returns the exception for a timed-out wait. ``pending`` describes what is missing."""

    def _on_waiting(self, pending: Callable[[], str], remaining_s: float) -> None:  # noqa: B027
        """Called after each unsuccessful poll."""

    def local_address(self) -> str:
        """Returns the address at which rank 0 can reach this host, or "" to use the host name."""
        return ""

    def error(self) -> str:
        """Returns a published error, or "". Forwards a local error to the other hosts."""
        if message := self._published_error():
            return message
        if message := self._local_error():
            self.publish_error(message)
        return message

    def wait(self, key: str) -> str:
        """Waits until rank 0 has set ``key`` and returns the value."""
        return self.wait_until(lambda: self.get(key), lambda: "rank 0 has not published an address")

    def wait_until(self, poll: Callable[[], _T | None], pending: Callable[[], str]) -> _T:
        """Returns the first result of ``poll`` that is not None. ``pending`` describes the wait."""
        interval_s = self._FIRST_POLL_S
        while (result := poll()) is None:
            if message := self.error():
                raise PeerReportedError(message)
            remaining_s = self._deadline - time.monotonic()
            if remaining_s <= 0:
                raise self._timeout_error(pending())
            self._on_waiting(pending, remaining_s)
            time.sleep(min(interval_s, remaining_s))
            interval_s = min(2 * interval_s, self._MAX_POLL_S)
        return result


@dataclass(frozen=True)
class HostEntry:
    """A host, as its first rank describes it. Under the key RANKS, there is one entry per rank."""

    rank: int
    size: int
    name: str
    address: str = ""  # For rank 0, which may be unable to resolve the name.
    key_check: str = ""  # Under RANKS: the fingerprint of the rank's job key, if it has one.


def publish_host(store: BootstrapStore, entry: HostEntry, key: str = HOSTS) -> None:
    """Adds ``entry`` to the store, with this host's address."""
    store.add_record(key, entry.rank, asdict(replace(entry, address=store.local_address())))


def gather_hosts(store: BootstrapStore, size: int, key: str = HOSTS) -> list[HostEntry]:
    """Waits until the published entries cover ``size`` ranks and returns them in rank order."""
    hosts: list[HostEntry] = []

    def poll() -> list[HostEntry] | None:
        by_rank = {record["rank"]: HostEntry(**record) for record in store.records(key)}
        hosts[:] = [by_rank[rank] for rank in sorted(by_rank)]
        return hosts if sum(host.size for host in hosts) >= size else None

    def pending() -> str:
        arrived = f"only {sum(host.size for host in hosts)} of {size} ranks have arrived"
        names = ", ".join(f"{host.size} on {host.name}" for host in hosts)
        return f"{arrived} ({names})" if names and key == HOSTS else arrived

    return store.wait_until(poll, pending)
