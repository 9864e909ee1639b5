"""The engine group behind a process group: its creation and shutdown.

A group is derived from the job of an existing group if possible. Otherwise its ranks rendezvous
through the c10d store, which forms a new job.
"""

from __future__ import annotations

import atexit
import contextlib
import hashlib
import hmac
import itertools
import os
import sys
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, ClassVar, NamedTuple

from hora import _core
from hora.config.compress_report import report_at_exit_if_unused
from hora.config.env_vars import COMPRESS, get_value, normalize_env
from hora.core.exit_hooks import (
    describe_exception,
    report_exception,
    uncaught_exception,
    when_forked_child_returns,
    when_main_thread_ends,
)
from hora.diagnosis.join_marker import mark_as_joined
from hora.diagnosis.summary import start_summary
from hora.errors import HoraError, PeerFailedError, ShutDownError, StallError, UsageError
from hora.membership.rendezvous.rendezvous import Declined, DecliningStore, Rendezvous
from hora.membership.topology import Bootstrap, single_rank_bootstrap
from hora.torch.distributed.dist_errors import raising_dist_errors, store_error
from hora.torch.distributed.gloo_peers import GlooDetector, incompatibility
from hora.torch.distributed.host_only_calls import count_missing_plugin, is_plugin_missing

_SIGNAL_CHECK_S = 0.1
_LAST_CALLS_S = 10.0  # how long a failing rank waits for the receivers of its last calls


@dataclass
class GroupSpec:
    """The members of a process group and the store for their rendezvous."""

    rank: int  # this rank's index in the group
    ranks: tuple[int, ...]  # global ranks, in group order
    store: Any
    timeout_s: float  # for the rendezvous and for operations; may change
    key: memoryview | None = field(default=None, repr=False)  # None: rank 0 creates the key
    key_label: str = ""  # a rendezvous derives the group's key from ``key`` and this label
    backend: str = "hora"  # the name that the group reports
    devices: tuple[str, ...] = ("cpu", "cuda")  # the device types that the program gave to hora
    defaults: Mapping[str, str] = field(default_factory=dict)  # for unset HORA_ variables
    check: Callable[[], None] | None = None  # polled during the rendezvous; raises to cancel it
    lineage: Lineage | None = None  # None if the members may change; each rendezvous is then new
    interfaces: tuple[str, ...] = ()  # names or addresses; they replace GLOO_SOCKET_IFNAME
    # Holds the result of ``rendezvous_in_place_of_gloo`` until this spec or a copy uses it.
    unused_rendezvous: list[tuple[Bootstrap, Rendezvous | None]] = field(default_factory=list)

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self.ranks)

    def setting(self, name: str) -> str:
        """Returns the value of a HORA_ variable for this group."""
        names = (name, "HORA_DATA_PLANE")  # the second one can change a default
        return get_value(name, {n: os.environ.get(n) or self.defaults.get(n, "") for n in names})

    def subgroup(
        self, ranks: Sequence[int], store: Any, timeout: timedelta, name: str = ""
    ) -> GroupSpec | None:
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
            lineage=self.lineage and Lineage(f"{self.lineage.name}/{name}", self.lineage.job),
        )


class Lineage(NamedTuple):
    """The origin of a group with fixed members."""

    name: str  # equal on all members; PyTorch may reuse it
    job: Job | None  # the job to derive the group from; after its creation, the group's own job


class Job:
    """The result of one rendezvous, whose connections and shared memory its groups share."""

    def __init__(self, number: int, spec: GroupSpec, rendezvous: Rendezvous | None) -> None:
        """``number`` and ``spec`` describe the group that the rendezvous has formed."""
        self._groups = {number}  # the groups that this rank has not left
        self._rendezvous = rendezvous
        self._job_ranks = {rank: index for index, rank in enumerate(spec.ranks)}
        self._hosts = dict(zip(spec.ranks, _core.hosts_of_job(number), strict=True))
        self._data_plane = spec.setting("HORA_DATA_PLANE")
        self._default_data_plane = spec.defaults.get("HORA_DATA_PLANE")
        self.lacks_cuda_plugin = is_plugin_missing(spec.store)
        self._uses: Counter[bytes] = Counter()  # by the digest of a group's name and ranks

    def hosts_of(self, ranks: Sequence[int]) -> list[int]:
        """Returns the host of each run of adjacent ``ranks`` that share one."""
        return [host for host, _ in itertools.groupby(self._hosts[rank] for rank in ranks)]

    def has_adjacent_hosts(self, ranks: Sequence[int]) -> bool:
        """Returns whether the ranks of each host are adjacent in ``ranks``, as the engine needs."""
        hosts = self.hosts_of(ranks)
        return len(hosts) == len(set(hosts))

    def includes(self, ranks: Sequence[int]) -> bool:
        """Returns whether this rank is still in the job, and all ``ranks`` have joined it."""
        return bool(self._groups) and all(rank in self._hosts for rank in ranks)

    def can_derive(self, spec: GroupSpec) -> bool:
        """Returns whether the group can share this job. The result is the same on all members."""
        # A group that would encrypt its data must not use the connections of one that does not.
        is_secure = spec.setting("HORA_DATA_PLANE") in (self._data_plane, "auth")
        # Members without the variable use the default, and must come to the same result.
        is_secure &= spec.defaults.get("HORA_DATA_PLANE") in (self._default_data_plane, "auth")
        return is_secure and self.includes(spec.ranks) and self.has_adjacent_hosts(spec.ranks)

    def derive(self, spec: GroupSpec, name: str) -> int:
        """Creates the engine group without communication, and returns its ID."""
        identity = hashlib.sha256(f"{name} {spec.ranks}".encode()).digest()
        self._uses[identity] += 1
        key = hashlib.sha256(identity + str(self._uses[identity]).encode()).digest()
        number = _core.derive_group(
            next(iter(self._groups)),
            int.from_bytes(key[:8], "little"),
            [self._job_ranks[rank] for rank in spec.ranks],
            spec.timeout_s,
            spec.ranks,
            dict(spec.defaults),
        )
        self._groups.add(number)
        return number

    def leave(self, number: int) -> None:
        """Leaves a group. The last group ends this rank's membership in the job."""
        self._groups.remove(number)
        _core.leave_group(number)
        if not self._groups and self._rendezvous is not None:
            self._rendezvous.close()


class Communicator:
    """This rank's membership in an engine group, whose ID for ``Options`` is ``number``."""

    _active: ClassVar[weakref.WeakSet[Communicator]] = weakref.WeakSet()
    _horarun_rank: ClassVar[int | None] = None  # set if horarun uses the same global ranks
    before_leaving: Callable[[], object] | None = None  # starts the calls that are still deferred

    @raising_dist_errors()
    def __init__(self, spec: GroupSpec) -> None:
        """Creates the group. A rendezvous blocks, and its ``HoraError`` names missing ranks."""
        self._pid = os.getpid()
        self._spec = spec
        name, job = spec.lineage or ("", None)
        if job is not None and job.can_derive(spec):
            self.number = job.derive(spec, name)
        else:
            self.number, job = _form_job(spec)
            spec.lineage = spec.lineage and Lineage(name, job)
        if spec.key is not None and spec.lineage is not None:
            Communicator._horarun_rank = spec.ranks[spec.rank]
        self._job = job
        self.is_on_one_host = len(job.hosts_of(spec.ranks)) == 1
        self.is_host_only = spec.backend == "gloo" and job.lacks_cuda_plugin
        self._active.add(self)

    def can_overlap(self) -> bool:
        """Returns whether communication can overlap with computation: on a network or idle core."""
        has_spare_core = len(os.sched_getaffinity(0)) > _core.ranks_sharing_cores(self.number)
        return has_spare_core or not self.is_on_one_host

    def is_local(self, peer: int) -> bool:
        """Returns whether the group rank ``peer`` is on this rank's host."""
        ranks = self._spec.ranks
        return len(self._job.hosts_of([ranks[self._spec.rank], ranks[peer]])) == 1

    def apply_timeout(self) -> None:
        """Applies the spec's current timeout to operations submitted from now on."""
        _core.set_group_timeout(self.number, self._spec.timeout_s)

    @raising_dist_errors()
    def leave(self) -> None:
        """Leaves the group, which fails pending operations on all ranks. Idempotent.

        A group that has used a GPU first waits for its operations, because the program cannot tell
        from a finished ``wait()`` that the GPU is done. Raises ``HoraError`` if they fail.
        """
        if self not in self._active or os.getpid() != self._pid:
            return
        self._active.discard(self)
        try:
            if self.before_leaving is not None:
                self.before_leaving()
            self._wait_for_gpu()
        finally:
            self._job.leave(self.number)

    def hold_job(self) -> Communicator | None:
        """Returns a group of only this rank, which keeps the rank in the job after ``leave``.

        Returns None unless further groups may be derived from the job.
        """
        spec = self._spec
        if spec.lineage is None or self not in self._active or os.getpid() != self._pid:
            return None
        alone = spec.subgroup([spec.rank], spec.store, timedelta(seconds=spec.timeout_s), "alone")
        return None if alone is None else Communicator(alone)

    def _wait_for_gpu(self) -> None:
        deadline = time.monotonic() + self._spec.timeout_s
        rank = self._spec.ranks[self._spec.rank]
        try:
            while not _core.wait_for_gpu(self.number, _SIGNAL_CHECK_S):
                if time.monotonic() > deadline:
                    raise StallError(
                        f"destroy_process_group: the GPU operations of rank {rank} have not "
                        f"finished within {self._spec.timeout_s:g} s and are aborted. Check that "
                        "all ranks have started them, or pass a longer timeout="
                    )
        except BaseException:  # otherwise the engine would wait for the GPU again
            _core.abort_group(self.number, f"rank {rank} has left with unfinished GPU operations")
            raise

    def wait_for_returned_calls(self, seconds: float) -> None:
        """Lets late ranks receive what this rank has sent, before it fails the group."""
        if self in self._active and os.getpid() == self._pid:
            with contextlib.suppress(HoraError):
                _core.wait_for_returned_calls(self.number, max(0.0, seconds))

    def abort(self, event: str, is_exit: bool = False) -> None:
        """Fails the group on all ranks with the error "rank <global rank> <event>"."""
        if self in self._active and os.getpid() == self._pid:
            rank = self._spec.ranks[self._spec.rank]
            _core.abort_group(self.number, f"rank {rank} {event}", is_exit)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        """Leaves the group when it is garbage collected. At exit, ``_leave_all`` has done that."""
        if not is_finalizing():
            self.leave()


def _form_job(spec: GroupSpec) -> tuple[int, Job]:
    """Blocks until all ranks have joined. Returns the engine group's ID and its new job."""
    bootstrap, rendezvous = _rendezvous(spec)
    with _abandoning_on_error(rendezvous):
        count_missing_plugin(spec.store)
        codec_keys = _publish_codec(spec)
        number = _core.join_group(
            _core.Topology(*bootstrap.as_tuple()),
            *bootstrap.rendezvous_args(),
            spec.timeout_s,
            spec.ranks,
            dict(spec.defaults),
            spec.check,
        )
    if rendezvous is not None:
        rendezvous.on_complete()
    report_at_exit_if_unused(spec.ranks[spec.rank])
    start_summary(spec.ranks[spec.rank], spec.size)
    mark_as_joined()
    job = Job(number, spec, rendezvous)
    if codec_keys and not spec.store.check(list(codec_keys.values())):
        others = [rank for rank, key in codec_keys.items() if not spec.store.check([key])]
        job.leave(number)
        raise UsageError(
            f"rank {spec.ranks[spec.rank]} has {COMPRESS}={spec.setting(COMPRESS)}, but "
            f"{len(others)} rank(s) have another value or none, the first being rank {others[0]}. "
            f"Set it on all ranks; Open MPI needs -x {COMPRESS}"
        )
    return number, job


def _publish_codec(spec: GroupSpec) -> dict[int, str]:
    """Records the codec of ``--compress``, and returns the keys that all ranks must have set.

    DDP would deadlock if only some ranks compressed. horarun sets the variable for an elastic job.
    """
    if (codec := spec.setting(COMPRESS)) == "none" or spec.lineage is None:
        return {}
    keys = {rank: f"hora/compress/{codec}/{rank}" for rank in spec.ranks}
    spec.store.set(keys[spec.ranks[spec.rank]], "")
    return keys


@contextlib.contextmanager
def rendezvous_in_place_of_gloo(spec: GroupSpec) -> Iterator[None]:
    """Runs the rendezvous for the ``Communicator`` that the enclosed block creates from ``spec``.

    Raises ``Declined`` on all members, before the block, if the group needs Gloo. A derived
    group needs no rendezvous.
    """
    job = None if spec.lineage is None else spec.lineage.job
    if job is None or not job.can_derive(spec):
        spec.unused_rendezvous.append(_rendezvous(spec, may_use_gloo=True))
    try:
        yield
    finally:
        if spec.unused_rendezvous and (rendezvous := spec.unused_rendezvous.pop()[1]):
            rendezvous.abandon()


@raising_dist_errors()
def _rendezvous(spec: GroupSpec, may_use_gloo: bool = False) -> tuple[Bootstrap, Rendezvous | None]:
    if spec.unused_rendezvous:
        return spec.unused_rendezvous.pop()
    normalize_env(os.environ)
    if spec.size == 1:
        return single_rank_bootstrap("c10d"), None
    detectors: list[GlooDetector] = []
    check = spec.check  # the spec will refer to the store, and a cycle would keep both alive

    def check_wait() -> None:
        if check is not None:
            check()
        for detector in detectors:
            detector.check()

    try:
        store = DecliningStore(
            spec.store, spec.rank, spec.size, spec.timeout_s, check_wait, global_ranks=spec.ranks
        )
        rendezvous = Rendezvous(store, group_environ(spec.interfaces))
        if message := _core.config_error():
            rendezvous.publish_error(message, spec.ranks[spec.rank])
            raise UsageError(message)
        if may_use_gloo:
            store.reason_to_decline = incompatibility
            detectors.append(GlooDetector(spec.store, spec.rank, spec.ranks, store.missing_ranks))
        label = spec.key_label.encode()
        key = None if spec.key is None else hmac.digest(bytes(spec.key), label, "sha256")
        with _abandoning_on_error(rendezvous):
            return rendezvous.run(spec.rank, spec.size, key), rendezvous
    except HoraError:
        raise
    except RuntimeError as error:
        raise store_error(
            f"rank {spec.rank} of {spec.size}: rendezvous through the "
            f"torch.distributed store failed: {str(error).splitlines()[0]}",
            error,
        ) from error
    finally:
        detectors.clear()  # the detector refers to the store too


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


def group_environ(interfaces: Sequence[str] = ()) -> Mapping[str, str]:
    """Returns the environment with Gloo's choice of network interface."""
    environ = dict(os.environ)
    if chosen := ",".join(interfaces) or environ.get("GLOO_SOCKET_IFNAME"):
        environ.setdefault("HORA_NETWORK_INTERFACES", chosen)
    return environ


def _abort_on_uncaught_exception() -> None:
    """Reports the main thread's uncaught exception, if any, and aborts all groups with it."""
    error = uncaught_exception()
    if error is not None and Communicator._horarun_rank is not None:
        report_exception(error, Communicator._horarun_rank)
    if error is None or isinstance(error, (PeerFailedError, ShutDownError)):
        return
    deadline = time.monotonic() + _LAST_CALLS_S
    for communicator in list(Communicator._active):
        communicator.wait_for_returned_calls(deadline - time.monotonic())
    for communicator in list(Communicator._active):
        with contextlib.suppress(HoraError):
            communicator.abort(f"ended with {describe_exception(error)}", is_exit=True)


def _leave_all() -> None:
    for communicator in list(Communicator._active):
        try:
            communicator.leave()
        except HoraError as error:
            print(f"hora: while leaving a process group: {error}", file=sys.stderr)


when_main_thread_ends(_abort_on_uncaught_exception)
when_forked_child_returns(_leave_all)
atexit.register(_leave_all)
