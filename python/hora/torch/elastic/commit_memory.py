"""The last two commits of a rank, in private memory and in memory that its host shares."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from hora import runtime
from hora.torch.elastic.resume_plan import Commit
from hora.torch.elastic.shared_snapshot import (
    SharedSnapshot,
    StateKey,
    extract_tensors,
    has_tensors,
    restore_tensors,
)
from hora.torch.elastic.snapshot import Snapshot


class CommitMemory(Snapshot):
    """Owns the descriptors of the private memory and, after it, of the shared memory.

    Without descriptors, the memory ends with the process. Not thread-safe.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        super().__init__(*descriptors[:1])
        self._shared = SharedSnapshot(descriptors[1:]) if descriptors[1:] else None
        self._last_key = StateKey(0, 0, 0)

    def store(self, commit: Commit, data: Any, identical: Collection[int] | None = None) -> None:
        """Saves a commit of plain data.

        ``identical`` holds the addresses of tensors that are equal on all ranks, of which each rank
        of the host copies a part. All ranks must pass it for the same commits, and only after all
        of them have stored the previous commit.
        """
        key = None
        if identical is not None and self._shared is not None and runtime.local_size() > 1:
            count = self._last_key.number + 1 if self._last_key.group == commit.group else 0
            key = self._last_key = StateKey(commit.group, count, runtime.local_size())
            data, tensors = extract_tensors(data, identical)
            self._shared.write(key, runtime.local_rank(), tensors)
        self.write(commit.serial + 1, {"commit": commit, "shared": key, "data": data})

    def commits(self) -> list[Commit]:
        """Returns the commits that can be restored, newest first."""
        records = [self.peek(previous=previous) for previous in (False, True)]
        return [Commit(*item["commit"]) for item in records if item and self._is_complete(item)]

    def load(self, commit: Commit) -> dict[str, Any] | None:
        """Returns a copy of a commit, or None if other ranks have overwritten its shared part."""
        record = self.read(previous=not self._is_last(commit))
        data: dict[str, Any] | None = record["data"]
        if record["shared"] is not None:
            assert self._shared
            data = restore_tensors(data, StateKey(*record["shared"]), self._shared)
        return data

    def return_to(self, commit: Commit) -> None:
        """Discards the commit after ``commit``, if there is one, so that ``store`` replaces it."""
        if not self._is_last(commit):
            self.undo()

    def _is_last(self, commit: Commit) -> bool:
        return Commit(*self.peek()["commit"]) == commit

    def _is_complete(self, record: dict[str, Any]) -> bool:
        if record["shared"] is None:
            return True
        assert self._shared
        return has_tensors(record["data"], StateKey(*record["shared"]), self._shared)
