"""Copies an elastic state from one rank to the others, within the process set of each entry.

Each process set trains its own model, so an entry is never copied outside its set.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch

from hora import runtime
from hora._internal.script_warnings import warn
from hora.errors import UsageError
from hora.frameworks.objects import allreduce_max
from hora.membership.size_options import size_options
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.elastic.state.contents import Contents, naming_misfit
from hora.torch.elastic.state.entries import Entry, Share
from hora.torch.objects import allgather_object, broadcast_plain
from hora.torch.optimizer import DistributedOptimizer
from hora.torch.state import broadcast_parameters


def broadcast_state(contents: Contents, root: int) -> None:
    """Copies the root's parameters, buffers, ``state_dict`` results and values. Collective.

    Every rank keeps its own shards and its per-rank entries.
    """
    for entry, process_set in _entries_with_sets(contents):
        if process_set is not None and not entry.is_sharded:
            sender = root if root in process_set.ranks else process_set.ranks[0]
            with naming_misfit(f"the state of rank {sender}", entry):
                share = _sharer(contents, sender, process_set, entry.refers_to_parts)
                entry.broadcast(sender, process_set, share)
    if has_subsets(contents):  # a module may also have parameters that all ranks train
        for entry in contents.entries():
            if _trains_on_all_ranks(entry.value) and not entry.is_per_rank:
                broadcast_parameters(entry.parameters(), root)
    _broadcast_values(contents, root, is_initial=True)


def complete_state(contents: Contents, root: int, holders: Collection[int]) -> None:
    """Completes a commit that the ranks ``holders`` have loaded in a changed group. Collective.

    The other ranks copy a holder's state. Holders keep their rank-local entries. All ranks must
    have loaded their shards.
    """
    is_holder = runtime.rank() in holders
    for entry in () if is_holder else contents.entries():
        entry.before_load()
    for entry, process_set in _entries_with_sets(contents):
        ranks = [runtime.rank()] if process_set is None else process_set.ranks
        senders = [rank for rank in (root, *ranks) if rank in holders and rank in ranks]
        if not senders:
            raise UsageError(
                f"cannot resume '{entry.name}': it is trained on ranks {ranks}, and none of them "
                "has the last commit. Use keep_in() or keep_on_another_host(), and set "
                f"{size_options().minimum} to the full size"
            )
        if process_set is None:
            continue
        share = _sharer(contents, senders[0], process_set, entry.refers_to_parts)
        is_sharded = entry.is_sharded
        with naming_misfit(f"the state of rank {senders[0]}", entry):
            if not is_sharded and any(rank not in holders for rank in ranks):
                state, extra = share(entry.capture)
                if not is_holder:
                    entry.adopt(state, extra)
            if not is_sharded or isinstance(entry.value, torch.optim.Optimizer):
                entry.align(share)
    _broadcast_values(contents, root, is_initial=False)


def complete_positions(contents: Contents, root: int, holders: Collection[int], size: int) -> None:
    """Sets the generators and data positions of new ranks, and warns of lost data. Collective.

    ``size`` is the number of ranks that made the commit. A position may identify its rank's shard,
    so a rank copies the root's only if it is a count, or if the ranks' positions never differed.
    With whole batches, a position that is equal on all holders belongs to no shard.
    """
    if allreduce_max([contents.has_whole_batches], "hora.elastic.whole_batches")[0]:
        contents.mark_whole_batches()
    if not (positions := contents.positions()):
        return
    own = contents.initial_positions, contents.digest_positions()
    initial, current = zip(
        *allgather_object(own, "hora.elastic.positions", allow_pickle=False), strict=True
    )
    new = [rank for rank in range(runtime.size()) if rank not in holders]
    for entry in positions:
        is_own = contents.is_marked(entry.name)
        is_equal = len({current[rank][entry.name] for rank in holders}) == 1
        was_equal = len({item.get(entry.name) for item in initial}) == 1
        is_whole = contents.has_whole_batches and is_equal and not is_own
        is_copied = is_whole or ((entry.is_count or (is_equal and was_equal)) and not is_own)
        if new and is_copied:
            state, extra = _sharer(contents, root, global_process_set)(entry.capture)
            if runtime.rank() in new:
                (entry.load if is_whole else entry.adopt)(state, extra)
        if runtime.rank() == 0 and entry.has_fixed_shard and not is_whole:
            start = f"the position of rank {root}" if is_copied else "their initial position"
            others = f", and ranks {new} start from {start}" if new else ""
            warn(
                f"cannot redistribute the data of '{entry.name}': the commit is from {size} ranks, "
                f"and the job has {runtime.size()}. Ranks {list(holders)} continue from their own "
                f"positions{others}. Samples may be skipped or repeated, and no rank takes over "
                "the shard of a missing rank. To prevent this, use ElasticSampler, or set "
                f"{size_options().minimum} to the full size and use keep_on_another_host()",
            )


def has_subsets(contents: Contents) -> bool:
    """Returns whether an optimizer of the state trains on a subset of the ranks."""
    values = contents.objects().values()
    return any(isinstance(v, DistributedOptimizer) and not _trains_on_all_ranks(v) for v in values)


def _trains_on_all_ranks(value: Any) -> bool:
    return isinstance(value, DistributedOptimizer) and value.process_set == global_process_set


def _broadcast_values(contents: Contents, root: int, *, is_initial: bool) -> None:
    def capture() -> dict[str, Any]:
        values = contents.capture_values()
        return {
            name: value
            for name, value in values.items()
            if not (contents.is_marked(name) or contents.has_shards(value))
        }

    values = _sharer(contents, root, global_process_set, True, contents.nested_data())(capture)
    if runtime.rank() != root:
        contents.load_values(values, is_initial=is_initial)


def _sharer(
    contents: Contents,
    root: int,
    process_set: ProcessSet,
    refers_to_parts: bool = False,
    own: Mapping[str, Any] | None = None,
) -> Share:
    encoding = contents.encoding(own, refers_to_parts=refers_to_parts)

    def share(make: Callable[[], Any]) -> Any:
        def encode() -> Any:
            return encoding.encode(make(), "the state")

        name = "hora.elastic.state"
        return encoding.decode(broadcast_plain(encode, root, "the state", name, process_set))

    return share


def _entries_with_sets(contents: Contents) -> Iterator[tuple[Entry, ProcessSet | None]]:
    """Yields each entry with the ranks that share it, or None if it is this rank's own.

    Omits per-rank entries, and those that only optimizers of other ranks train.

    An entry belongs to the smallest process set of the optimizers that it is linked to. One without
    a link, such as a moving average of a model, belongs to the smallest set of all optimizers. The
    order is the same on all ranks, whatever the order of the constructor's arguments.
    """
    entries = sorted(contents.entries(), key=lambda entry: (entry.order, entry.name))
    optimizers = [entry for entry in entries if isinstance(entry.value, DistributedOptimizer)]
    trained_locally = {
        id(item)
        for entry in entries
        if isinstance(entry.value, torch.optim.Optimizer) and entry not in optimizers
        for item in entry.parameters()
    }
    for entry in entries:
        if entry.is_per_rank:
            continue
        ids = set(map(id, entry.parameters()))
        linked = [
            other
            for other in optimizers
            if other.value is getattr(entry.value, "optimizer", None)
            or not ids.isdisjoint(map(id, other.parameters()))
        ]
        sets = [other.value.process_set for other in linked or optimizers] or [global_process_set]
        included = [item for item in sets if item.included()]
        if linked and not included and ids.isdisjoint(trained_locally):
            continue
        yield entry, min(included, key=lambda item: len(item.ranks), default=None)
