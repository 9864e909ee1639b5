"""Keeps the batch size of an elastic job if a new rank has divided it by another number of ranks.

A script creates its loader once, as with ``batch_size=64 // hvd.size()``. A new rank of a larger
group would have more batches per epoch than the others, and the job would deadlock.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch.utils.data import BatchSampler

from hora import runtime
from hora._internal.script_warnings import warn
from hora.data import DistributedSampler
from hora.data.balanced_batches import BalancedBatches
from hora.torch.elastic.state.loader_passes import find_loaders
from hora.torch.objects import allgather_object

_Description = tuple[int, int]  # of a loader: the length of its dataset, and its batch size


@dataclass
class _History:
    syncs: int = 0  # of this process
    size: int = 0  # the number of ranks for which this process's batch sizes were computed


_history = _History()


def align_batch_sizes() -> None:
    """Gives the loaders of new ranks the batch sizes of the oldest rank. Collective.

    A batch size changes only if the number of ranks explains the difference on every rank that has
    one. Any other difference is taken to be deliberate.
    """
    _history.syncs += 1
    _history.size = _history.size or runtime.size()
    if runtime.size() == 1:
        return
    syncs, sizes = zip(*_allgather((_history.syncs, _history.size), "history"), strict=True)
    if len(set(sizes)) == 1:
        return
    oldest = syncs.index(max(syncs))
    loaders = _sharded_loaders()
    by_rank = _allgather([_describe(loader) for loader in loaders], "batch_sizes")
    changes = [_changes(by_rank[oldest], described) for described in by_rank]
    deliberate = {
        length
        for change, size in zip(changes, sizes, strict=True)
        for (length, batch_size), kept in change.items()
        if not _is_rescaled(kept, sizes[oldest], batch_size, size)
    }
    for loader in loaders:
        length, _ = description = _describe(loader)
        if description in changes[runtime.rank()] and length not in deliberate:
            _set_batch_size(loader, changes[runtime.rank()][description])
            _history.size = sizes[oldest]


def _allgather(value: Any, name: str) -> list[Any]:
    return allgather_object(value, f"hora.elastic.{name}", allow_pickle=False)


def _sampler_of(loader: Any) -> Any:
    return getattr(loader.batch_sampler, "sampler", loader.sampler)


def _sharded_loaders() -> list[Any]:
    """Returns the loaders in which a sampler of hora gives all ranks equally many samples."""
    return [
        loader
        for loader in find_loaders()
        if isinstance(loader.batch_sampler, BatchSampler | BalancedBatches)
        and isinstance(_sampler_of(loader), DistributedSampler)
        and _sampler_of(loader).even
    ]


def _describe(loader: Any) -> _Description:
    return len(_sampler_of(loader).dataset), loader.batch_sampler.batch_size


def _changes(oldest: list[_Description], own: list[_Description]) -> dict[_Description, int]:
    """Returns the oldest rank's batch size for each of a rank's loaders that has another one.

    Loaders correspond by the length of their datasets. A batch size that both ranks have stays,
    because a reset callback may have created new loaders while the previous ones still exist.
    """
    changes: dict[_Description, int] = {}
    only_own, only_oldest = sorted({*own} - {*oldest}), sorted({*oldest} - {*own})
    for length in {length for length, _ in only_own}:
        found = [item for item in only_own if item[0] == length]
        kept = [batch_size for other, batch_size in only_oldest if other == length]
        if len(found) == len(kept):
            changes |= dict(zip(found, kept, strict=True))
    return changes


def _is_rescaled(old_batch_size: int, old_size: int, batch_size: int, size: int) -> bool:
    """Returns whether a batch size has changed at most in inverse proportion to the ranks.

    That includes rounding in either direction, and limits such as ``max(8, 64 // size)``.
    """
    if size > old_size:
        return (old_batch_size - 1) * old_size // size <= batch_size <= old_batch_size
    if size < old_size:
        return old_batch_size <= batch_size <= (old_batch_size + 1) * old_size // size
    return batch_size == old_batch_size


def _set_batch_size(loader: Any, batch_size: int) -> None:
    previous, loader.batch_sampler.batch_size = loader.batch_sampler.batch_size, batch_size
    if loader.batch_size is not None:
        vars(loader)["batch_size"] = batch_size  # DataLoader rejects an assignment
    warn(
        f"rank {runtime.rank()} has joined with batch_size={previous}, but the other ranks have "
        f"{batch_size}. Its loader now uses {batch_size} too, because all ranks must make the same "
        "number of steps. To keep the global batch size when the number of ranks changes, use "
        "hvd.wrap_loader(). For batch sizes that differ on purpose, create the loader inside the "
        "training function",
    )
