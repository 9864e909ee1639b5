"""Recovery of the ``torch.distributed`` process groups of an elastic job.

The script keeps its group objects, and each generation connects them again through a new store on
rank 0. A process has the same rank in the default group as in hora.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import HashStore, PrefixStore, Store, TCPStore
from torch.distributed.constants import default_pg_timeout
from torch.distributed.distributed_c10d import _world

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.core.worker_topology import expect_topology
from hora.elastic import Recoverable, allows_new_root, attempts
from hora.elastic.stages.replay import stages
from hora.errors import (
    ErrorReason,
    HoraError,
    HostsUpdatedInterrupt,
    MismatchError,
    PeerFailedError,
    ResourceError,
    UsageError,
)
from hora.membership import detect, launcher_protocol
from hora.membership.offers import Listeners, first_routable, reach
from hora.membership.root_cause import RANK_LOST, find_rank_loss
from hora.membership.size_options import size_options
from hora.membership.store import LOOPBACK, choose_address, split_endpoint
from hora.membership.topology import Bootstrap
from hora.torch.distributed import factory
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.elastic.distributed import ddp, ddp_state, fsdp
from hora.torch.elastic.distributed.elastic_group import ElasticProcessGroup, elastic_backend_of
from hora.torch.objects import allgather_object, broadcast_object

_HOST_VARIABLES = "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE"
_STORE = "hora.elastic.store"  # the prefix of the names of its collectives
# Rank 0 listens before it sends the address. PyTorch would retry a refused connection for minutes.
_STORE_CONNECT_TIMEOUT = timedelta(seconds=5)


def init_process_group(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Calls PyTorch's ``init_process_group`` so that the group can be recovered.

    A group with its own store, or with other ranks than those of the job, is created unchanged.
    """
    arguments = inspect.signature(original).bind(*args, **kwargs).arguments
    if dist.is_initialized() or not _spans_job(arguments):
        original(**arguments)
        return
    arguments.pop("init_method", None)
    _recovery().init_default_group(original, arguments)


def _spans_job(arguments: dict[str, Any]) -> bool:
    if not detect.is_elastic() or detect.session.horarun_assignment() is None:
        return False
    rank, size = arguments.get("rank", -1), arguments.get("world_size", -1)
    current = _assignment().rank, _assignment().size
    is_job = any(rank in (-1, r) and size in (-1, n) for r, n in (current, _initial_position()))
    return is_job and arguments.get("store") is None and not arguments.get("enable_reconfigure")


@functools.cache
def _recovery() -> GroupRecovery:
    recovery = GroupRecovery()
    factory.group_override = recovery.create_group
    ddp.patch_constructor()
    attempts.add_context(recovery.attempt)
    return recovery


class GroupRecovery:
    """Connects the process groups before each attempt, and disconnects them after a failure.

    Groups that the training function has created are destroyed instead, because its next call
    creates them again. Main thread only.
    """

    def __init__(self) -> None:
        self._generation: int | None = None  # the generation in which the groups are connected
        self._is_in_setup = True  # the script is outside the training function
        self._has_joined = False  # an attempt has started, so this process runs with the others
        self._is_initializing = False

    def init_default_group(self, original: Callable[..., None], arguments: dict[str, Any]) -> None:
        """Creates the default group, which is disconnected unless all ranks run this call."""
        store = None
        if not self._has_joined and _assignment().generation == 1:
            runtime.init()  # forms a later generation if a rank fails
        if self._has_joined or _assignment().generation == 1:
            with self._tolerating_failure_in_setup():
                store = _open_store(arguments.get("timeout") or default_pg_timeout)
                self._generation = _assignment().generation
        if store is None:
            store = HashStore()
            rank, size = _initial_position()
            if not runtime.is_initialized():  # the first processes have got answers from hora too
                expect_topology((rank, size, *(int(os.environ[name]) for name in _HOST_VARIABLES)))
        else:
            rank, size = runtime.rank(), runtime.size()
        self._is_initializing = True
        try:
            original(**arguments | {"store": store, "rank": rank, "world_size": size})
        finally:
            self._is_initializing = False

    def create_group(self, spec: GroupSpec) -> ElasticProcessGroup | None:
        """Creates a group, or returns None if the default group is not elastic."""
        if not self._is_initializing and not _is_default_group_elastic():
            return None
        # hora cannot wake a rank that waits for a lost peer in PyTorch's NCCL backend.
        defaults = {"HORA_GPU_BACKEND": "staged", **spec.defaults}
        spec = dataclasses.replace(spec, defaults=defaults, check=_raise_if_rank_lost)
        group = ElasticProcessGroup(spec)
        group.is_in_setup = self._is_in_setup
        if self._generation is not None:
            with self._tolerating_failure_in_setup(), stages.optional_collectives():
                group.connect(spec)
        return group

    @contextmanager
    def _tolerating_failure_in_setup(self) -> Iterator[None]:
        try:
            yield
        except RANK_LOST:
            if not self._is_in_setup:
                raise
            self._disconnect()

    @contextmanager
    def attempt(self, state: Recoverable) -> Iterator[None]:
        """Encloses one call of the training function."""
        was_in_setup, self._is_in_setup = self._is_in_setup, False
        is_first, self._has_joined = not self._has_joined, True
        existing = list(_world.pg_map)
        group_count = _world.group_count
        model_counts = [(group, group.model_count) for group in _groups()]
        attributes = getattr(state, "__dict__", {})
        by_slot = allows_new_root(state)
        if by_slot:
            detect.session.send_to_launcher(launcher_protocol.KeepRanks(by_slot=True))
        try:
            if _is_default_group_elastic():
                if is_first:
                    _warn_if_rank_differs(_groups()[0])
                self._prepare(attributes, by_slot)
            yield
            if (list(_world.pg_map), _world.group_count) != (existing, group_count):
                stages.add_obstacle(
                    f"call {stages.index + 1} creates or destroys process groups. Do that before "
                    "or after the function"
                )
        except Exception as error:
            cause = find_rank_loss(error) or error
            is_fatal = isinstance(cause, (UsageError, MismatchError))
            if isinstance(cause, (HoraError, HostsUpdatedInterrupt)) and not is_fatal:
                self._disconnect()
                _destroy_groups_except(existing)
                _world.group_count = group_count
                if not all(ddp_state.outlives_attempt.values()):  # the next attempt wraps it again
                    for group, count in model_counts:
                        group.model_count = count
                ddp.stop_reducers()
                fsdp.abandon_step(attributes)
            if cause is error:
                raise
            raise cause from error
        finally:  # a new process runs the code between two calls alone, like the setup code
            self._is_in_setup = was_in_setup
            for group in _groups():
                group.is_in_setup = was_in_setup

    def _prepare(self, attributes: dict[str, Any], by_slot: bool) -> None:
        """Rejects what cannot be recovered, and connects the groups if necessary. Collective."""
        _reject_other_backends()
        ddp.reject_unrecoverable()
        fsdp.reject_unrecoverable(attributes)
        for group in _groups():
            group.is_in_setup = False
        is_connected = all(group.is_connected for group in _groups())
        if is_connected and self._generation == _assignment().generation:
            return
        _verify_ranks(_reason_for_fixed_ranks(attributes), by_slot)
        self._connect()
        ddp.rebuild_reducers()

    def _connect(self) -> None:
        self._disconnect()
        world = _groups()[0].spec
        store = _open_store(timedelta(seconds=world.timeout_s))
        for handle, group in _groups_by_handle().items():
            is_subgroup = group.spec.ranks != world.ranks
            ranks = group.spec.ranks if is_subgroup else tuple(range(runtime.size()))
            spec = dataclasses.replace(
                group.spec,
                rank=ranks.index(runtime.rank()),
                ranks=ranks,
                store=PrefixStore(f"{group.group_name}/", store),
                key=_assignment().key,
                key_label=f"process group {group.group_name}",
            )
            group.connect(spec)
            _world.pg_map[handle] = _world.pg_map[handle][0], spec.store
            _world.pg_group_ranks[handle] = {rank: index for index, rank in enumerate(ranks)}
        self._generation = _assignment().generation

    def _disconnect(self) -> None:
        self._generation = None
        for handle, group in _groups_by_handle().items():
            group.disconnect()
            _world.pg_map[handle] = _world.pg_map[handle][0], group.spec.store


def _groups() -> list[ElasticProcessGroup]:
    """Returns this rank's elastic groups in order of creation, starting with the default group."""
    return list(_groups_by_handle().values())


def _groups_by_handle() -> dict[dist.ProcessGroup, ElasticProcessGroup]:
    """Like ``_groups``. The keys are the objects that PyTorch and the script hold."""
    return {handle: group for handle in _world.pg_map if (group := elastic_backend_of(handle))}


def _is_default_group_elastic() -> bool:
    return elastic_backend_of(dist.group.WORLD) is not None


def _assignment() -> Bootstrap:
    assignment = detect.session.horarun_assignment()
    assert assignment is not None
    return assignment


def _initial_position() -> tuple[int, int]:
    """Returns the rank and the size with which this process was started. The rank is its slot."""
    slot = int(os.environ["RANK"])
    return slot, max(slot + 1, int(os.environ["WORLD_SIZE"]))


def _open_store(timeout: timedelta) -> Store:
    """Starts a store on rank 0 and connects all ranks to it. Collective."""
    with ExitStack() as stack:
        listeners = None
        if runtime.rank() == 0:
            listeners = stack.enter_context(closing(Listeners(_local_address())))
        reached = _reach_rank_zero(listeners.offer if listeners else "")
        address, port = split_endpoint(reached[runtime.rank()])
        if listeners:
            # A TCPStore has one socket and no authentication, so the wildcard is the last resort.
            is_one_enough = len(listeners.sockets) == 1 or set(reached) == {listeners.address}
            listener = listeners.take_first() if is_one_enough else listeners.take_wildcard()
            store = TCPStore(address, port, None, True, timeout, master_listen_fd=listener.detach())
    broadcast_object(None, 0, f"{_STORE}.ready", allow_pickle=False)
    if listeners:
        return store
    try:
        store = TCPStore(address, port, timeout=_STORE_CONNECT_TIMEOUT)
    except dist.DistError as error:
        raise _store_unreachable(f"{address}, port {port}") from error
    store.set_timeout(timeout)
    return store


def _local_address() -> str:
    assignment = _assignment()
    if not assignment.store:
        return LOOPBACK
    towards = split_endpoint(first_routable(assignment.store))[0]
    return choose_address(assignment.interfaces, towards)


def _reach_rank_zero(offer: str) -> list[str]:
    """Returns the address of rank 0's ``offer`` that each rank can connect to. Collective."""
    offer = broadcast_object(offer, 0, _STORE, allow_pickle=False)
    try:
        reached = reach(offer, _STORE_CONNECT_TIMEOUT.total_seconds())
    except HoraError as error:
        raise _store_unreachable(str(error)) from None
    return allgather_object(reached, f"{_STORE}.reached", allow_pickle=False)


def _store_unreachable(where: str) -> ResourceError:
    _raise_if_rank_lost()
    return ResourceError(
        f"cannot connect to the torch.distributed store of rank 0 at {where}. Open a range of "
        "ports between the ranks and pass it as --port-range",
        reason=ErrorReason.UNREACHABLE,
        ranks=[0],
    )


def _raise_if_rank_lost() -> None:
    if (rank := _core.failed_rank()) >= 0:
        raise PeerFailedError(
            f"rank {rank} left the job during the rendezvous of a process group",
            reason=ErrorReason.PEER_EXITED,
            ranks=[rank],
        )


def _destroy_groups_except(kept: list[dist.ProcessGroup]) -> None:
    for group in reversed(list(_world.pg_map)):
        if group not in kept:
            dist.destroy_process_group(group)


def _warn_if_rank_differs(world: ElasticProcessGroup) -> None:
    """Warns on a new host, whose processes do not know their ranks until they join the group."""
    if world.rank() >= runtime.size():
        warn(
            f"hvd.elastic.run: this process has joined as rank {runtime.rank()} of "
            f"{runtime.size()}, but its setup code ran as rank {world.rank()} of {world.size()}. A "
            "sampler that was created there reads the wrong shard. Create it inside the training "
            "function, or use ElasticSampler",
        )


def _reject_other_backends() -> None:
    for group, (backend, _) in _world.pg_map.items():
        if elastic_backend_of(group) is None:
            raise UsageError(
                f"hvd.elastic.run: cannot recover the process group on backend {backend!r} with "
                f"ranks {list(_world.pg_group_ranks[group])}. Create it inside the training "
                'function, or on backend "hora"'
            )


def _reason_for_fixed_ranks(attributes: dict[str, Any]) -> str:
    """Returns the object that depends on this process's rank and size, or "" if there is none."""
    if fsdp.has_shards(attributes):
        return "a sharded model (FSDP2 or DTensor)"
    world, *others = (group.spec.ranks for group in _groups())
    return next((f"the subgroup of ranks {list(ranks)}" for ranks in others if ranks != world), "")


def _verify_ranks(reason: str, by_slot: bool) -> None:
    """Checks that the ranks of this generation suit the script. Collective.

    Raises:
        HostsUpdatedInterrupt: The generation was formed before the launcher received
            ``KeepRanks``, so a new one is needed.
        UsageError: Some rank has a ``reason`` to need its initial rank and size, and they changed.
    """
    slot, size = _initial_position()
    local = [runtime.rank() - _core.topology().local_rank, slot], size, reason
    positions, sizes, reasons = zip(
        *allgather_object(local, "hora.elastic.slots", allow_pickle=False), strict=True
    )
    if by_slot and list(positions) != sorted(positions):
        raise HostsUpdatedInterrupt
    slots = [slot for _, slot in positions]
    if any(reasons) and slots != list(range(max(sizes))):
        raise UsageError(
            f"hvd.elastic.run: {max(reasons)} needs the {max(sizes)} ranks with which the job "
            f"started, in the same order, but the job continues with ranks {slots}. Use "
            f"TorchState, and set {size_options().minimum} to {max(sizes)} so that the job "
            "waits for a replacement"
        )
