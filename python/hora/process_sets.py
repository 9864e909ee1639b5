"""Process sets: subsets of the ranks that run collectives among themselves.

    evens = hvd.add_process_set(range(0, hvd.size(), 2))
    if evens.included():
        hvd.allreduce(tensor, process_set=evens)

All ranks, including non-members, add and remove a set together. Only members take part in its
operations, which have their own namespace and may run concurrently with those of other sets.
"""

from __future__ import annotations

import hashlib
import json
import operator
import threading
from collections.abc import Iterable
from itertools import groupby
from typing import Any, NamedTuple

from hora import _core
from hora.core.numpy_ops import allgather_bytes
from hora.core.ops import count_collectives, forget_names
from hora.core.worker_topology import current_topology, has_topology
from hora.errors import MismatchError, NotInitializedError, ResourceError, UsageError
from hora.membership import detect

__all__ = [
    "ProcessSet",
    "add_process_set",
    "add_process_sets",
    "global_process_set",
    "id_of",
    "rank_in_set",
    "remove_process_set",
    "unregister_all_process_sets",
    "unregistered",
]

AGREEMENT = "process_sets.agree"  # the collective that precedes each change of the sets
_GLOBAL = 0


def _parse_ranks(ranks: Any) -> tuple[int, ...]:
    if hasattr(ranks, "Get_group"):  # an mpi4py communicator
        ranks = ranks.allgather(_core.topology().rank)
    try:
        sorted_ranks = sorted(operator.index(rank) for rank in ranks)
    except TypeError:
        raise UsageError(f"process set: expected a list or range of ranks, got {ranks!r}") from None
    if len(set(sorted_ranks)) != len(sorted_ranks):
        raise UsageError(f"process set {sorted_ranks} has duplicate ranks")
    return tuple(sorted_ranks)


class ProcessSet:
    """A subset of the ranks, ordered by global rank.

    ``ProcessSet([0, 2])`` only describes a set. Once ``add_process_set`` or
    ``init(process_sets=[…])`` has registered it, operations accept any ``ProcessSet`` with those
    ranks. Two sets are equal if they have the same ranks; the global set equals only itself. Any
    thread may read a set.

    Args:
        ranks: Global ranks, or an mpi4py communicator whose members form the set.

    Attributes:
        process_set_id: The set's ID, which is the same on every rank and 0 for the global set. None
            before registration, after removal and after ``shutdown()``.
    """

    def __init__(self, ranks: Iterable[int] | Any) -> None:
        self.process_set_id: int | None = None
        self._ranks = _parse_ranks(ranks)

    @property
    def ranks(self) -> list[int]:
        """The members' global ranks in ascending order; empty for the global set before init()."""
        if self.process_set_id == _GLOBAL:
            return list(range(current_topology().size)) if has_topology() else []
        return list(self._ranks)

    def size(self) -> int | None:
        """Returns the number of members, or None if the set is not registered."""
        if self.process_set_id is None or not has_topology():
            return None
        return current_topology().size if self.process_set_id == _GLOBAL else len(self._ranks)

    def rank(self) -> int | None:
        """Returns this rank's index in the set; None for a non-member or an unregistered set.

        The index orders the result of ``allgather`` and the splits of ``alltoall``. The root of a
        ``broadcast`` is a global rank instead.
        """
        if self.process_set_id is None or not has_topology():
            return None
        rank = current_topology().rank
        if self.process_set_id == _GLOBAL:
            return rank
        return self._ranks.index(rank) if rank in self._ranks else None

    def included(self) -> bool:
        """Returns whether this rank is a member. Raises ``NotInitializedError`` before init()."""
        rank = current_topology().rank
        return self.process_set_id == _GLOBAL or rank in self._ranks

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ProcessSet):
            return NotImplemented
        if _GLOBAL in (self.process_set_id, other.process_set_id):
            return self.process_set_id == other.process_set_id
        return self._ranks == other._ranks

    def __hash__(self) -> int:
        return hash(self._ranks)

    def __copy__(self) -> ProcessSet:
        return self  # a copied model keeps using the same set

    def __deepcopy__(self, _: dict[int, Any]) -> ProcessSet:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (None if self.process_set_id == _GLOBAL else self._ranks,)

    def __str__(self) -> str:  # Horovod's format
        set_id = self.process_set_id
        return f"ProcessSet(process_set_id={set_id}, ranks={self.ranks}, mpi_comm=None)"

    def __repr__(self) -> str:
        if self.process_set_id == _GLOBAL:
            return "<ProcessSet 0: all ranks>"
        set_id = "not registered" if self.process_set_id is None else str(self.process_set_id)
        return f"<ProcessSet {set_id}: ranks {list(self._ranks)}>"


class _Registration(NamedTuple):
    batch: object  # identical for the sets that one add_process_sets call registered
    objects: list[ProcessSet]  # all objects for the set, starting with the registered one
    follows_collectives: bool  # the script had run a collective before it added the set


global_process_set = ProcessSet(())
"""The set of all ranks, which is the default of every operation."""
global_process_set.process_set_id = _GLOBAL

_lock = threading.RLock()  # reentrant because a signal handler may call shutdown()
# By ID, in order of registration. A set stays registered when the script drops its own object.
_registered: dict[int, _Registration] = {}
_exchanges = 0  # the collectives with which the ranks of this group have agreed on sets


def add_process_set(process_set: ProcessSet | Iterable[int]) -> ProcessSet:
    """Registers a ``ProcessSet``, or a new set of the given global ranks, and returns the set.

    Every rank, member or not, must add and remove the same sets in the same order. The call blocks
    until all ranks have made it. The job can continue after either error below.

    Raises:
        MismatchError: Raised on every rank if the ranks pass different sets. Lists those sets.
        UsageError: A rank does not exist, or a set with the same ranks is already registered.
    """
    requested = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    return add_process_sets([requested])[0]


def add_process_sets(process_sets: Iterable[ProcessSet]) -> list[ProcessSet]:
    """Registers several sets atomically, with one exchange between the ranks."""
    requested = list(process_sets)
    for item in requested:
        if not isinstance(item, ProcessSet):
            raise UsageError(f"expected a ProcessSet, got {type(item).__name__}")
        if item.process_set_id is not None:
            raise UsageError(f"{item!r} is already registered")
    plans = _agree_on_change([["add", list(item._ranks)] for item in requested], requested)
    batch = object()
    for item, each in zip(requested, plans, strict=True):
        set_id = _core.add_process_set(each)
        with _lock:
            item.process_set_id = set_id
            _registered[set_id] = _Registration(batch, [item], has_run_collectives())
    return requested


def has_run_collectives() -> bool:
    """Returns whether this rank has run a collective in its group, except to add or remove sets."""
    return count_collectives() > _exchanges


def registration_batches(*, before_collectives: bool = False) -> list[list[ProcessSet]]:
    """Returns the registered sets, in order, grouped by the call that registered them.

    With ``before_collectives``, omits those that were added after the script's first collective.
    """
    with _lock:
        entries = list(_registered.values())
        if before_collectives:
            entries = [entry for entry in entries if not entry.follows_collectives]
        batches = groupby(entries, lambda entry: entry.batch)
        return [[entry.objects[0] for entry in batch] for _, batch in batches]


def unregistered(process_sets: Iterable[ProcessSet]) -> list[ProcessSet]:
    """Returns the items that are not registered sets, including any of the wrong type."""
    requested = list(process_sets)
    for item in requested:
        if isinstance(item, ProcessSet):
            _resolve_id(item)
    return [item for item in requested if getattr(item, "process_set_id", None) is None]


def remove_process_set(process_set: ProcessSet) -> bool:
    """Removes a process set on every rank. The object may be registered again later.

    Like ``add_process_set``, this is a collective over all ranks. Pending operations of the set
    complete first.

    Returns:
        True, or False if the set is not registered or is the global set.

    Raises:
        MismatchError: The ranks passed different sets. Raised on every rank.
    """
    if not isinstance(process_set, ProcessSet):
        raise UsageError(f"expected a ProcessSet, got {type(process_set).__name__}")
    _resolve_id(process_set)
    set_id = process_set.process_set_id
    if set_id is None or set_id == _GLOBAL:
        return False
    _agree_on_change([["remove", list(process_set._ranks)]], [])
    _core.remove_process_set(set_id)
    with _lock:
        entry = _registered.pop(set_id, None)
        for item in entry.objects if entry else [process_set]:
            item.process_set_id = None
    forget_names(set_id)
    return True


def unregister_all_process_sets() -> None:
    """Marks all sets except the global one as unregistered, after this process left the group."""
    global _exchanges  # noqa: PLW0603
    with _lock:
        for entry in _registered.values():
            for item in entry.objects:
                item.process_set_id = None
        _registered.clear()
        _exchanges = 0


def _resolve_id(process_set: ProcessSet) -> None:
    """Gives ``process_set`` the ID of the registered set with the same ranks, if there is one."""
    if process_set.process_set_id is not None:
        return
    with _lock:
        for set_id, (_, objects, _) in _registered.items():
            if objects[0]._ranks == process_set._ranks:
                process_set.process_set_id = set_id
                objects.append(process_set)


def id_of(process_set: ProcessSet) -> int:
    """Returns the engine's ID of a set. Raises ``UsageError`` if the set is not registered."""
    if not isinstance(process_set, ProcessSet):
        raise UsageError(
            f"process_set={process_set!r} is not a ProcessSet. Create one with "
            "hvd.add_process_set(ranks)"
        )
    _resolve_id(process_set)
    set_id = process_set.process_set_id
    if set_id is None:
        if not _core.is_initialized():
            raise NotInitializedError("hora has not been initialized; call hvd.init() first")
        raise UsageError(
            f"{process_set!r}: call hvd.add_process_set on every rank before using it (or "
            "hvd.init(process_sets=[…])); a removed set, or one from before hvd.shutdown(), has to "
            "be added again"
        )
    return set_id


def is_on_this_host(rank: int) -> bool:
    """Returns whether a global rank shares this rank's memory, as a host's consecutive ranks do."""
    topology = _core.topology()
    return 0 <= rank - (topology.rank - topology.local_rank) < topology.local_size


def spans_hosts(process_set_id: int) -> bool:
    """Returns whether a process set has a member on another host than this rank's."""
    return not all(map(is_on_this_host, _core.process_sets().get(process_set_id, ())))


def rank_in_set(process_set: ProcessSet) -> tuple[int, int]:
    """Returns (this rank's index in the set, the set's size). Non-members get ``UsageError``."""
    id_of(process_set)
    rank = _core.topology().rank
    index = process_set.rank()
    size = process_set.size()
    if index is None or size is None:
        raise UsageError(f"rank {rank} is not in {process_set!r}; only members take part")
    return index, size


def _restored(ranks: tuple[int, ...] | None) -> ProcessSet:
    """Unpickles a set, preferring the registered object. Pickles refer to this function's name."""
    if ranks is None:
        return global_process_set
    with _lock:
        known = [objects[0] for _, objects, _ in _registered.values()]
    return next((item for item in known if item._ranks == ranks), ProcessSet(ranks))


def _check_new(item: ProcessSet, taken: dict[tuple[int, ...], int]) -> None:
    size = _core.topology().size
    if not item._ranks:
        raise UsageError("a process set needs at least one rank")
    invalid = [rank for rank in item._ranks if not 0 <= rank < size]
    if invalid:
        raise UsageError(
            f"process set {list(item._ranks)}: there is no rank {invalid[0]}, ranks are 0 to "
            f"{size - 1}"
        )
    if item._ranks in taken:
        set_id = taken[item._ranks]
        owner = (
            "the global process set; use hvd.global_process_set"
            if set_id == _GLOBAL
            else "another set in the same call"
            if set_id < 0
            else f"process set {set_id}; use a ProcessSet of these ranks, or remove it first"
        )
        raise UsageError(f"ranks {list(item._ranks)} already form {owner}")


def _plan(new_sets: list[ProcessSet]) -> list[_core.ProcessSetPlan]:
    """Validates the sets and reserves their memory on this rank."""
    taken = {tuple(ranks): set_id for set_id, ranks in _core.process_sets().items()}
    if detect.is_elastic():  # the job may have shrunk to the ranks of a set
        taken = {ranks: set_id for ranks, set_id in taken.items() if set_id != _GLOBAL}
    try:
        for item in new_sets:
            _check_new(item, taken)
            taken[item._ranks] = -1  # no ID yet
    except UsageError:
        _core.plan_process_sets([])  # the engine counts the changes, whatever other ranks request
        raise
    return _core.plan_process_sets([list(item._ranks) for item in new_sets])


def _agree_on_change(
    request: list[list[Any]], new_sets: list[ProcessSet]
) -> list[_core.ProcessSetPlan]:
    """Returns the plans for ``new_sets`` if all ranks request the same change and can make it.

    Otherwise raises the same error on every rank. Only an error needs a second collective.
    """
    plans = []
    error = None
    try:
        plans = _plan(new_sets)
    except (UsageError, ResourceError) as caught:
        error = caught
    text = json.dumps(request)
    summaries = _exchange(hashlib.sha256(text.encode()).hexdigest()[:16] + ("!" if error else "="))
    if len({summary[:-1] for summary in summaries}) > 1:
        per_rank = "; ".join(
            f"rank {rank}: {_format_request(other)}" for rank, other in enumerate(_exchange(text))
        )
        raise MismatchError(
            f"ranks disagree about process sets: {per_rank}. Every rank must add and remove the "
            "same sets in the same order"
        )
    if isinstance(error, UsageError):  # all ranks have checked the same data
        raise error
    if any(summary.endswith("!") for summary in summaries):
        raise ResourceError(next(filter(None, _exchange(str(error or "")))))
    return plans


def _exchange(text: str) -> list[str]:
    """Returns the text of every rank."""
    global _exchanges  # noqa: PLW0603
    _exchanges += 1
    parts = allgather_bytes(text.encode(), AGREEMENT, _core.Options(_core.ALLGATHER))
    return [part.decode() for part in parts]


def _format_request(text: str) -> str:
    return ", ".join(f"{action} {ranks}" for action, ranks in json.loads(text)) or "nothing"
