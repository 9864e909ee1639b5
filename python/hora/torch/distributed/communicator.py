"""The engine group behind a process group: rendezvous through the c10d store, and shutdown."""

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
from hora.exit_hooks import describe_exception, uncaught_exception, when_main_thread_ends
from hora.membership.rendezvous.rendezvous import Rendezvous
from hora.membership.rendezvous.torch_store import TorchStore
from hora.membership.topology import Bootstrap, RankTopology, protect_key, single_rank_bootstrap

_RANK_ORDER_HINT = "give the ranks of each host consecutive numbers"


@dataclass
class GroupSpec:
    """The members of a process group and the store for their rendezvous."""

    rank: int  # this rank's index in the group
    ranks: tuple[int, ...]  # global ranks, in group order
    store: Any
    timeout_s: float  # for the rendezvous and for operations; may change
    key: memoryview | None = field(default=None, repr=False)  # None: rank 0 creates the key

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self.ranks)

    def subgroup(self, ranks: Sequence[int], store: Any, timeout: timedelta) -> GroupSpec | None:
        """Returns the spec of the subgroup of group ranks ``ranks``, or None on a non-member."""
        if not set(ranks) <= set(range(self.size)):
            raise UsageError(f"ranks {list(ranks)} are not all in the group of size {self.size}")
        if self.rank not in ranks:
            return None
        global_ranks = tuple(self.ranks[rank] for rank in ranks)
        index = list(ranks).index(self.rank)
        return GroupSpec(index, global_ranks, store, timeout.total_seconds(), self.key)


def derive_key(key: memoryview, label: str) -> memoryview:
    """Derives a key from ``key`` and ``label`` with HMAC-SHA256."""
    return protect_key(hmac.digest(bytes(key), label.encode(), "sha256"))


class Communicator:
    """This rank's membership in an engine group, whose ID for ``Options`` is ``number``."""

    _active: ClassVar[weakref.WeakSet[Communicator]] = weakref.WeakSet()

    def __init__(self, spec: GroupSpec) -> None:
        """Blocks until all ranks have joined. Raises a ``HoraError`` that names missing ranks."""
        self._pid = os.getpid()
        self._spec = spec
        bootstrap, rendezvous = _rendezvous(spec)
        self.number = _core.join_group(
            _core.Topology(*bootstrap.as_tuple()),
            *bootstrap.rendezvous_args(),
            spec.timeout_s,
            spec.ranks,
        )
        self.is_on_one_host = bootstrap.is_single_host
        if rendezvous is not None:
            rendezvous.on_complete()
        self._rendezvous = rendezvous
        self._active.add(self)

    def apply_timeout(self) -> None:
        """Applies the spec's current timeout to operations submitted from now on."""
        _core.set_group_timeout(self.number, self._spec.timeout_s)

    def leave(self) -> None:
        """Leaves the group, which fails pending operations on all ranks. Idempotent."""
        if self in self._active and os.getpid() == self._pid:
            self._active.discard(self)
            _core.leave_group(self.number)
            if self._rendezvous is not None:
                self._rendezvous.close()

    def abort(self, event: str) -> None:
        """Fails the group on all ranks with the error "rank <global rank> <event>"."""
        if self in self._active and os.getpid() == self._pid:
            _core.abort_group(self.number, f"rank {self._spec.ranks[self._spec.rank]} {event}")

    def __del__(self) -> None:
        """Leaves the group when the process group is garbage collected."""
        self.leave()


def _rendezvous(spec: GroupSpec) -> tuple[Bootstrap, Rendezvous | None]:
    if spec.size == 1:
        return single_rank_bootstrap("c10d"), None
    environ = _environ(spec)
    try:
        store = TorchStore(spec.store, environ, spec.timeout_s)
        rendezvous = Rendezvous(store, environ, "c10d", _RANK_ORDER_HINT)
        key = None if spec.key is None else bytes(spec.key)
        return rendezvous.run(RankTopology.partial(spec.rank, spec.size), key), rendezvous
    except HoraError:
        raise
    except RuntimeError as error:
        raise PeerFailedError(
            f"rank {spec.rank} of {spec.size}: rendezvous through the "
            f"torch.distributed store failed: {str(error).splitlines()[0]}"
        ) from error


def _environ(spec: GroupSpec) -> Mapping[str, str]:
    """Returns torchrun's variables for this group, and Gloo's choice of network interface."""
    environ = dict(os.environ, RANK=str(spec.rank), WORLD_SIZE=str(spec.size))
    store = spec.store
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    environ["MASTER_ADDR"] = getattr(store, "host", "")
    if interfaces := environ.get("GLOO_SOCKET_IFNAME"):
        environ.setdefault("HORA_NETWORK_INTERFACES", interfaces)
    return environ


def _abort_on_uncaught_exception() -> None:
    """Aborts all groups with the main thread's uncaught exception, if there is one."""
    error = uncaught_exception()
    if error is None or isinstance(error, (PeerFailedError, ShutDownError)):
        return
    for communicator in list(Communicator._active):
        with contextlib.suppress(HoraError):
            communicator.abort(f"ended with {describe_exception(error)}")


def _leave_all() -> None:
    for communicator in list(Communicator._active):
        try:
            communicator.leave()
        except HoraError as error:
            print(f"hora: while leaving a process group: {error}", file=sys.stderr)


when_main_thread_ends(_abort_on_uncaught_exception)
atexit.register(_leave_all)
