"""The engine group behind a process group: rendezvous through the c10d store, and shutdown."""

from __future__ import annotations

import atexit
import contextlib
import functools
import hmac
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, ClassVar, NoReturn

from hora import _core
from hora.config.env_vars import get_value
from hora.errors import HoraError, PeerFailedError, ShutDownError, StallError, UsageError
from hora.exit_hooks import describe_exception, uncaught_exception, when_main_thread_ends
from hora.membership.rendezvous.rendezvous import Declined, Rendezvous
from hora.membership.rendezvous.torch_keys import innermost_store
from hora.membership.rendezvous.torch_store import NUM_NODES, RUN_ID, TorchStore
from hora.membership.topology import Bootstrap, RankTopology, protect_key, single_rank_bootstrap
from hora.torch.distributed.gloo_peers import GlooDetector, incompatibility

_RANK_ORDER_HINT = "give the ranks of each host consecutive numbers"
_SIGNAL_CHECK_S = 0.1


@dataclass
class GroupSpec:
    """The members of a process group and the store for their rendezvous."""

    rank: int  # this rank's index in the group
    ranks: tuple[int, ...]  # global ranks, in group order
    store: Any
    timeout_s: float  # for the rendezvous and for operations; may change
    key: memoryview | None = field(default=None, repr=False)  # None: rank 0 creates the key
    backend: str = "hora"  # the name that the group reports
    devices: tuple[str, ...] = ("cpu", "cuda")  # the device types that the program gave to hora
    defaults: Mapping[str, str] = field(default_factory=dict)  # for unset HORA_ variables
    check: Callable[[], None] | None = None  # polled during the rendezvous; raises to cancel it
    # Holds the result of ``rendezvous_in_place_of_gloo`` until this spec or a copy uses it.
    unused_rendezvous: list[tuple[Bootstrap, Rendezvous | None]] = field(default_factory=list)

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self.ranks)

    def setting(self, name: str) -> str:
        """Returns the value of a HORA_ variable for this group."""
        return get_value(name, {name: os.environ.get(name) or self.defaults.get(name, "")})

    def subgroup(self, ranks: Sequence[int], store: Any, timeout: timedelta) -> GroupSpec | None:
        """Returns the spec of the subgroup of group ranks ``ranks``, or None on a non-member."""
        if not set(ranks) <= set(range(self.size)):
            raise UsageError(f"ranks {list(ranks)} are not all in the group of size {self.size}")
        if self.rank not in ranks:
            return None
        return replace(
            self,
            rank=list(ranks).index(self.rank),
            ranks=tuple(self.ranks[rank] for rank in ranks),
            store=store,
            timeout_s=timeout.total_seconds(),
        )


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
        with _abandoning_on_error(rendezvous):
            self.number = _core.join_group(
                _core.Topology(*bootstrap.as_tuple()),
                *bootstrap.rendezvous_args(),
                spec.timeout_s,
                spec.ranks,
                dict(spec.defaults),
                spec.check,
            )
        self.is_on_one_host = bootstrap.is_single_host
        if rendezvous is not None:
            rendezvous.on_complete()
            rendezvous.close_listener()
        self._rendezvous = rendezvous
        self._active.add(self)
        _leave_on_os_exit()

    def can_overlap(self) -> bool:
        """Returns whether communication can overlap with computation: on a network or idle core."""
        has_spare_core = len(os.sched_getaffinity(0)) > _core.ranks_sharing_cores(self.number)
        return has_spare_core or not self.is_on_one_host

    def apply_timeout(self) -> None:
        """Applies the spec's current timeout to operations submitted from now on."""
        _core.set_group_timeout(self.number, self._spec.timeout_s)

    def leave(self) -> None:
        """Leaves the group, which fails pending operations on all ranks. Idempotent.

        A group that has used a GPU first waits for its operations, because the program cannot tell
        from a finished ``wait()`` that the GPU is done. Raises ``HoraError`` if they fail.
        """
        if self not in self._active or os.getpid() != self._pid:
            return
        self._active.discard(self)
        try:
            self._wait_for_gpu()
        finally:
            _core.leave_group(self.number)
            if self._rendezvous is not None:
                self._rendezvous.close()

    def _wait_for_gpu(self) -> None:
        deadline = time.monotonic() + self._spec.timeout_s
        while not _core.wait_for_gpu(self.number, _SIGNAL_CHECK_S):
            if time.monotonic() > deadline:
                raise StallError(
                    f"destroy_process_group: the GPU operations of rank "
                    f"{self._spec.ranks[self._spec.rank]} have not finished within "
                    f"{self._spec.timeout_s:g} s and are aborted. Check that all ranks have "
                    "started them, or pass a longer timeout="
                )

    def abort(self, event: str) -> None:
        """Fails the group on all ranks with the error "rank <global rank> <event>"."""
        if self in self._active and os.getpid() == self._pid:
            _core.abort_group(self.number, f"rank {self._spec.ranks[self._spec.rank]} {event}")

    def __del__(self) -> None:
        """Leaves the group when the process group is garbage collected."""
        self.leave()


@contextlib.contextmanager
def rendezvous_in_place_of_gloo(spec: GroupSpec) -> Iterator[None]:
    """Runs the rendezvous for the ``Communicator`` that the enclosed block creates from ``spec``.

    Raises ``Declined`` on all members, before the block, if the group needs Gloo.
    """
    spec.unused_rendezvous.append(_rendezvous(spec, may_use_gloo=True))
    try:
        yield
    finally:
        if spec.unused_rendezvous and (rendezvous := spec.unused_rendezvous.pop()[1]):
            rendezvous.abandon()


def _rendezvous(spec: GroupSpec, may_use_gloo: bool = False) -> tuple[Bootstrap, Rendezvous | None]:
    if spec.unused_rendezvous:
        return spec.unused_rendezvous.pop()
    if spec.size == 1:
        return single_rank_bootstrap("c10d"), None
    environ = group_environ(spec.store, spec.rank, spec.size)
    detectors: list[GlooDetector] = []

    def local_error() -> str:
        if spec.check is not None:
            spec.check()
        for detector in detectors:
            detector.check()
        return ""

    try:
        store = TorchStore(spec.store, environ, spec.timeout_s, local_error, spec.ranks)
        rendezvous = Rendezvous(store, environ, "c10d", _RANK_ORDER_HINT)
        if may_use_gloo:
            rendezvous.reason_to_decline = incompatibility
            detectors.append(GlooDetector(spec.store, spec.rank, spec.ranks, store.missing_ranks))
        key = None if spec.key is None else bytes(spec.key)
        with _abandoning_on_error(rendezvous):
            return rendezvous.run(RankTopology.partial(spec.rank, spec.size), key), rendezvous
    except HoraError:
        raise
    except RuntimeError as error:
        raise PeerFailedError(
            f"rank {spec.rank} of {spec.size}: rendezvous through the "
            f"torch.distributed store failed: {str(error).splitlines()[0]}"
        ) from error
    finally:
        detectors.clear()  # the detector refers to the store, and a cycle would keep both alive


@contextlib.contextmanager
def _abandoning_on_error(rendezvous: Rendezvous | None) -> Iterator[None]:
    try:
        yield
    except Declined:  # nothing is open, and the other ranks still need the reply
        raise
    except BaseException:
        if rendezvous is not None:
            rendezvous.abandon()
        raise


def group_environ(store: Any, rank: int, size: int) -> Mapping[str, str]:
    """Returns torchrun's variables for a group, and Gloo's choice of network interface."""
    environ = dict(os.environ, RANK=str(rank), WORLD_SIZE=str(size))
    for name in (RUN_ID, NUM_NODES):  # the members may come from different launchers
        environ.pop(name, None)
    environ["MASTER_ADDR"] = getattr(innermost_store(store), "host", "")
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


@functools.cache
def _leave_on_os_exit() -> None:
    """Makes ``os._exit(0)`` leave the groups. Otherwise the peers would report this rank as dead.

    A forked child of ``multiprocessing`` ends with that call, which runs no ``atexit`` hook.
    """
    exit_at_once = os._exit

    @functools.wraps(exit_at_once)
    def leave_and_exit(status: int) -> NoReturn:
        try:
            if status == 0:
                _leave_all()
        finally:
            exit_at_once(status)

    os._exit = leave_and_exit


when_main_thread_ends(_abort_on_uncaught_exception)
atexit.register(_leave_all)
