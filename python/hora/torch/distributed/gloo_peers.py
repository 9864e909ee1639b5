"""The check that decides whether hora can serve all members of a "gloo" group."""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch._C._distributed_c10d import PrefixStore

from hora.errors import PeerFailedError
from hora.membership.rendezvous.rendezvous import host_identity
from hora.membership.rendezvous.torch_store import TorchStore, has_check
from hora.torch.distributed.communicator import group_environ
from hora.version import __version__

_MEMBERS = "member"


class Obstacle(NamedTuple):
    """The reason why a group needs Gloo, and the group rank that logs it."""

    reason: str
    reporting_rank: int


def find_obstacle(options: Any) -> Obstacle | None:
    """Blocks until every member has called this or one has started Gloo's rendezvous.

    All callers get an obstacle, or none does. ``options`` is ``_DistributedBackendOptions``.

    Raises:
        PeerFailedError: A rank did not arrive within the group's timeout, or the store failed.
    """
    rank, size = options.group_rank, options.group_size
    if size == 1:
        return None
    global_ranks = options.global_ranks_in_group or range(size)
    members: dict[int, dict[str, Any]] = {}  # by group rank

    def missing() -> list[int]:
        return [peer for peer in range(size) if peer not in members]

    def poll() -> list[int] | None:
        """Returns the ranks that use Gloo, or None while that is unknown."""
        members.update((record["rank"], record) for record in store.records(_MEMBERS))
        # One key per poll bounds the load on the store. Every missing rank arrives or uses Gloo.
        first = missing()[:1]
        if first and (ignores_gloo or not _has_started_gloo(options.store, first[0])):
            return None
        return first

    def pending() -> str:
        absent = [global_ranks[peer] for peer in missing()]
        return f"only {len(members)} of {size} ranks have arrived; missing ranks: {absent}"

    environ = group_environ(options.store, rank, size)
    try:
        # Gloo's keys may be left over from an earlier group.
        ignores_gloo = not has_check(options.store) or _has_started_gloo(options.store, rank)
        own_keys = PrefixStore("replace_gloo", options.store)
        store = TorchStore(own_keys, environ, options.timeout.total_seconds())
        own = {"rank": rank, "host": host_identity(), "user": os.geteuid(), "version": __version__}
        store.add_record(_MEMBERS, rank, own)
        on_gloo = store.wait_until(poll, pending)
    except RuntimeError as error:
        raise PeerFailedError(
            f"rank {rank} of {size}: rendezvous through the torch.distributed store failed: "
            f"{str(error).splitlines()[0]}"
        ) from error
    if on_gloo:
        reason = f"rank {global_ranks[on_gloo[0]]} uses Gloo. Set HORA_REPLACE_GLOO=1 on all ranks"
        return Obstacle(reason, rank)
    reason = _incompatibility([members[peer] for peer in range(size)])
    return Obstacle(reason, 0) if reason else None


def _has_started_gloo(store: Any, rank: int) -> bool:
    """Returns whether ``rank`` has published the address of its first Gloo device."""
    return bool(store.check([f"0/{rank}"]))


def _incompatibility(members: Sequence[dict[str, Any]]) -> str:
    """Returns why the engine would reject these members, given in rank order, or ""."""
    hosts = [member["host"] for member in members]
    if sum(1 for _ in itertools.groupby(hosts)) > len(set(hosts)):
        return "the ranks of one of its hosts do not have consecutive numbers"
    if len({(member["host"], member["user"]) for member in members}) > len(set(hosts)):
        return "the ranks of one of its hosts belong to different users"
    if len(versions := sorted({member["version"] for member in members})) > 1:
        return f"its ranks run different versions of hora ({', '.join(versions)})"
    return ""
