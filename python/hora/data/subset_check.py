"""The check that the ranks shard the same subset of a dataset, as after a seeded split."""

from __future__ import annotations

import operator
import os
from collections.abc import Iterator, Sized
from hashlib import blake2b
from typing import Any, ClassVar

from torch.utils.data import ConcatDataset, Dataset, Subset

from hora import _core, runtime
from hora._internal.script_warnings import script_frames, warn
from hora.core.ops import reset_count

_COMPARED_INDICES = 1024  # of each subset
_LIFETIME_S = 30 * 24 * 3600.0
_TIMEOUT_S = 5.0


class SubsetCheck:
    """Compares the indices of the ``Subset`` objects in a dataset with those of the other ranks.

    One rank may create or iterate a loader alone, so the check uses no collective. The first rank
    that starts a pass stores its digest in the status service of rank 0, and the others compare
    theirs with it. Each new group has an empty service, and thus compares again.

    Two datasets correspond if the ranks have passed them to hora at the same position in the
    script, and they have the same length. Only a process's first such dataset is compared, because
    the ranks of an elastic job may have created different numbers of them.

    A call blocks for at most two requests. If rank 0 does not answer, nothing is compared.
    """

    _seen: ClassVar[set[str]] = set()

    def __init__(self, key: str) -> None:
        self._key = key
        self._published_in: int | None = None  # the reset count of the group
        self._may_get_report = False

    @classmethod
    def create(cls, dataset: Sized) -> SubsetCheck | None:
        """Returns the check of a dataset that the script has just passed, if it needs one."""
        if next(_subsets_in(dataset, set()), None) is None:
            return None
        position = [
            (os.path.basename(frame.f_code.co_filename), frame.f_lineno)
            for frame in script_frames()
        ]
        key = f"subsets {_digest([position, len(dataset)])}"
        if key in cls._seen:
            return None
        cls._seen.add(key)
        return cls(key)

    def publish(self, dataset: Sized) -> None:
        """Warns if a rank that has started earlier has other indices. Runs once in each group."""
        if self._published_in == reset_count() or not runtime.is_initialized():
            return
        self._published_in = reset_count()
        self._may_get_report = False
        if runtime.size() == 1:
            return
        digest = _digest([_some_indices(subset) for subset in _subsets_in(dataset, set())])
        first = _setdefault(self._key, f"{runtime.rank()} {digest}")
        if not first:
            return
        first_rank, first_digest = first.split()
        if first_digest == digest:
            self._may_get_report = True
            return
        low, high = sorted([int(first_rank), runtime.rank()])
        ranks = f"{low} and {high}"
        _setdefault(f"{self._key} report", ranks)
        _warn_about(ranks)

    def read_report(self) -> None:
        """Warns if a rank that has started later has found a difference. Runs once in each group.

        After a training step, all ranks have called ``publish``.
        """
        if self._may_get_report:
            self._may_get_report = False
            if ranks := _setdefault(f"{self._key} report", ""):
                _warn_about(ranks)


def _subsets_in(dataset: Any, visited: set[int]) -> Iterator[Subset[Any]]:
    """Yields the subsets in a dataset, including those that a wrapper holds in an attribute."""
    if id(dataset) in visited:
        return
    visited.add(id(dataset))
    if isinstance(dataset, Subset):
        yield dataset
    attributes = getattr(dataset, "__dict__", {}).values()
    for part in dataset.datasets if isinstance(dataset, ConcatDataset) else attributes:
        if isinstance(part, Dataset):
            yield from _subsets_in(part, visited)


def _some_indices(subset: Subset[Any]) -> list[int]:
    """Returns evenly spaced indices, or none if the dataset has keys other than integers."""
    indices = subset.indices
    positions = range(0, len(indices), 1 + len(indices) // _COMPARED_INDICES)
    try:
        return [operator.index(indices[position]) for position in positions]
    except TypeError:
        return []


def _digest(value: object) -> str:
    return blake2b(repr(value).encode(), digest_size=8).hexdigest()


def _setdefault(key: str, value: str) -> str | None:
    return _core.status_setdefault(0, key, value, _LIFETIME_S, _TIMEOUT_S)


def _warn_about(ranks: str) -> None:
    warn(
        f"ranks {ranks} have drawn different subsets of the dataset, so their shards overlap, and "
        "one rank may train on the validation samples of another. Pass the same indices on all "
        "ranks, as in random_split(dataset, lengths, generator=torch.Generator().manual_seed(0))",
        RuntimeWarning,
    )
