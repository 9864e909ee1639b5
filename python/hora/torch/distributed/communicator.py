"""A group of the engine that met through a store of ``torch.distributed``, and how it ends."""

from __future__ import annotations

import atexit
import contextlib
import hmac
import os
import sys
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, ClassVar

from hora import _core
from hora.errors import HoraError, PeerFailedError, ShutDownError, UsageError
from hora.exit_hooks import describe, uncaught, when_main_thread_ends
from hora.membership.launchers.torchrun import TorchNotices
from hora.membership.rendezvous.local_error_store import LocalNotices
from hora.membership.rendezvous.rendezvous import find_host, meet
from hora.membership.topology import Bootstrap, Position, alone, protect_key

__all__ = ["Members", "Membership", "derived"]

_HOW_BY_HOST = "give the ranks of one host numbers that follow each other"


@dataclass
class Membership:
    """Who meets where: this rank's number in the group, and the store that all of them see."""

    rank: int
    ranks: tuple[int, ...]  # the numbers of all of them in the job, in the order of the group
    store: Any
    patience_s: float  # for the others, to come and to take part; it may change
    key: memoryview | None = field(default=None, repr=False)  # None: rank 0 tells one in the store

    @property
    def size(self) -> int:
        """How many there are."""
        return len(self.ranks)

    def part(self, ranks: Sequence[int], store: Any, timeout: timedelta) -> Membership | None:
        """That of this rank in a group of these ranks of the group; None outside of it."""
        if not set(ranks) <= set(range(self.size)):
            raise UsageError(f"ranks {list(ranks)} are not all among the {self.size} of the group")
        if self.rank not in ranks:
            return None
        numbers = tuple(self.ranks[rank] for rank in ranks)
        place = list(ranks).index(self.rank)
        return Membership(place, numbers, store, timeout.total_seconds(), self.key)


def derived(key: memoryview, words: str) -> memoryview:
    """Another key, which only those can make who have this one."""
    return protect_key(hmac.digest(bytes(key), words.encode(), "sha256"))


class Members:
    """This rank's end of the group; ``number`` stands for it in ``Options``, as a process set."""

    _living: ClassVar[weakref.WeakSet[Members]] = weakref.WeakSet()

    def __init__(self, membership: Membership) -> None:
        """Blocks until all are there. Raises HoraError that names who is missing, or why."""
        self._pid = os.getpid()
        self._membership = membership
        place, kept = _meet(membership)
        self.number = _core.join_group(
            _core.Topology(*place.numbers), *place.meeting, membership.patience_s
        )
        self.is_on_one_host = place.local_size == place.size
        if kept is not None:
            kept.have_met()
        self._kept = kept
        self._living.add(self)

    def apply_patience(self) -> None:
        """After it has changed: for what this rank submits from now on."""
        _core.set_patience(self.number, self._membership.patience_s)

    def leave(self) -> None:
        """Ends what is open, on all ranks. May be called again."""
        if self in self._living and os.getpid() == self._pid:
            self._living.discard(self)
            _core.leave_group(self.number)
            if self._kept is not None:
                self._kept.close()

    def abort(self, reason: str) -> None:
        """Ends the group for all ranks with an error that says why."""
        if self in self._living and os.getpid() == self._pid:
            _core.abort_group(self.number, reason)

    def __del__(self) -> None:
        """Whoever drops a process group has left it."""
        self.leave()


def _meet(membership: Membership) -> tuple[Bootstrap, Any]:
    if membership.size == 1:
        return alone("c10d"), None
    position = Position(membership.rank, membership.size, 0, 0, "c10d", _HOW_BY_HOST)
    environ = _environ(membership)
    try:
        notices = TorchNotices(membership.store, environ, membership.patience_s)
        position = find_host(position, notices)
        key = None if membership.key is None else bytes(membership.key)
        return meet(position, notices, LocalNotices(0), environ, key)
    except HoraError:
        raise
    except RuntimeError as error:
        raise PeerFailedError(
            f"rank {membership.rank} of {membership.size} could not meet the others through the "
            f"store of torch.distributed: {str(error).splitlines()[0]}"
        ) from error


def _environ(membership: Membership) -> Mapping[str, str]:
    """What torchrun would say of this group, and the network that was chosen for Gloo."""
    environ = dict(os.environ, RANK=str(membership.rank), WORLD_SIZE=str(membership.size))
    store = membership.store
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    environ["MASTER_ADDR"] = getattr(store, "host", "")
    if chosen := environ.get("GLOO_SOCKET_IFNAME"):
        environ.setdefault("HORA_NETWORK_INTERFACES", chosen)
    return environ


def _tell_failure() -> None:
    """Tells all groups which exception has ended the main thread, if one has."""
    error = uncaught()
    if error is None or isinstance(error, (PeerFailedError, ShutDownError)):
        return
    for members in list(Members._living):
        with contextlib.suppress(HoraError):
            members.abort(f"rank {members._membership.rank} ended with {describe(error)}")


def _leave_all() -> None:
    """Says goodbye at exit."""
    for members in list(Members._living):
        try:
            members.leave()
        except HoraError as error:
            print(f"hora: while leaving a process group: {error}", file=sys.stderr)


when_main_thread_ends(_tell_failure)
atexit.register(_leave_all)
