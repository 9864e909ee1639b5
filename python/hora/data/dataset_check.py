"""The check that the ranks shard the same dataset, as after a seeded split."""

from __future__ import annotations

import os
from collections.abc import Sized
from hashlib import blake2b
from typing import ClassVar

from hora import _core, runtime
from hora._internal.script_warnings import script_frames
from hora.core.ops import reset_count
from hora.data.dataset_digest import dataset_digest, dataset_length, warn_about_datasets

_MAX_LENGTHS = 16  # per position, because a script may pass a growing dataset in each step
_LIFETIME_S = 30 * 24 * 3600.0
_TIMEOUT_S = 5.0


class DatasetCheck:
    """Compares the digest of a dataset with that of the other ranks.

    One rank may create or iterate a loader alone, so the check uses no collective. The first rank
    that starts a pass stores its digest in the status service of rank 0, and the others compare
    theirs with it. Each new group has an empty service, and thus compares again.

    Two datasets correspond if each is the first that its process has passed to hora at a position
    in the script. The ranks of an elastic job may have passed different numbers of datasets there,
    so a later one corresponds only if it is the first with its length.

    A call blocks for at most two requests. If rank 0 does not answer, nothing is compared.
    """

    _lengths: ClassVar[dict[str, set[int | None]]] = {}  # of the datasets passed at each position

    def __init__(self, key: str) -> None:
        self._key = key
        self._published_in: int | None = None  # the reset count of the group
        self._may_get_report = False

    @classmethod
    def create(cls, dataset: Sized) -> DatasetCheck | None:
        """Returns the check of a dataset that the script has just passed, if it needs one."""
        lines = [
            (os.path.basename(frame.f_code.co_filename), frame.f_lineno)
            for frame in script_frames()
        ]
        position = blake2b(repr(lines).encode(), digest_size=8).hexdigest()
        lengths = cls._lengths.setdefault(position, set())
        length = dataset_length(dataset)
        if length in lengths or len(lengths) == _MAX_LENGTHS:
            return None
        key = f"dataset {position} {length if lengths else 'first'}"
        lengths.add(length)
        return cls(key)

    def publish(self, dataset: Sized) -> None:
        """Warns if a rank that has started earlier has another digest. Runs once in each group."""
        if self._published_in == reset_count() or not runtime.is_initialized():
            return
        self._published_in = reset_count()
        self._may_get_report = False
        if runtime.size() == 1:
            return
        digest = dataset_digest(dataset)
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
        warn_about_datasets(ranks)

    def read_report(self) -> None:
        """Warns if a rank that has started later has found a difference. Runs once in each group.

        After a training step, all ranks have called ``publish``.
        """
        if self._may_get_report:
            self._may_get_report = False
            if ranks := _setdefault(f"{self._key} report", ""):
                warn_about_datasets(ranks)


SubsetCheck = DatasetCheck  # the name in the pickles of release 0.6


def _setdefault(key: str, value: str) -> str | None:
    return _core.status_setdefault(0, key, value, _LIFETIME_S, _TIMEOUT_S)
