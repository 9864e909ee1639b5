"""The last two commits of a rank, in private memory and in memory that its host shares."""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence
from typing import Any

from hora import runtime
from hora._internal.memfd import memfd_create
from hora.torch.elastic.storage.frozen_parameters import Unchanged, split_unchanged
from hora.torch.elastic.storage.resume_plan import Commit
from hora.torch.elastic.storage.shared_snapshot import SharedSnapshot, StateKey, extract_tensors
from hora.torch.elastic.storage.snapshot import Snapshot


class CommitMemory(Snapshot):
    """Owns descriptors: one private, two for frozen parameters and two for other equal tensors.

    The ranks of a host share all but the first. Without descriptors, the memory is private and ends
    with the process. Not thread-safe.

    Attributes:
        stage: The stage of the script. The commits of other stages are ignored.
    """

    def __init__(self, descriptors: Sequence[int]) -> None:
        super().__init__(*descriptors[:1])
        self.is_private = not descriptors
        self.stage = 0
        if descriptors[1:3]:
            self._frozen = SharedSnapshot(descriptors[1:3])
        self._shared = SharedSnapshot(descriptors[3:]) if descriptors[3:] else None
        self._last_key = self._frozen_key = StateKey(0, 0, 0)
        self._frozen_content: Any = None  # identifies the tensors of _frozen_key

    @functools.cached_property
    def _frozen(self) -> SharedSnapshot:
        return SharedSnapshot([memfd_create("hora-frozen") for _ in range(2)])

    def store(
        self,
        commit: Commit,
        data: Any,
        identical: Collection[int] | None = None,
        unchanged: Unchanged | None = None,
    ) -> None:
        """Saves a commit of plain data.

        ``identical`` holds the addresses of tensors that are equal on all ranks, of which each rank
        of the host copies a part. All ranks must pass it for the same commits, and only after all
        of them have stored the previous commit. The same holds for ``unchanged``, unless the memory
        is private. Those parameters are copied only if they differ from the last ones.
        """
        key = frozen = None
        if unchanged is not None and unchanged.tensors:
            data, found = split_unchanged(data, unchanged)
            frozen = self._store_frozen(commit.group, found, unchanged.digest)
        if identical is not None and self._shared is not None and runtime.local_size() > 1:
            count = self._last_key.number + 1 if self._last_key.group == commit.group else 0
            key = self._last_key = StateKey(commit.group, count, runtime.local_size())
            data, tensors = extract_tensors(data, identical)
            self._shared.write(key, runtime.local_rank(), tensors)
        record = {"commit": commit, "shared": key, "frozen": frozen, "data": data}
        self.write(commit.serial + 1, record | {"stage": self.stage})

    def _store_frozen(self, group: int, found: dict[str, Any], digest: int) -> tuple[StateKey, Any]:
        """Returns the key and the placeholders of the tensors, which it copies if they are new."""
        addresses = {item.data_ptr() for state in found.values() for item in state.values()}
        placeholders, tensors = extract_tensors(found, addresses)
        group, rank, ranks = (
            (0, 0, 1) if self.is_private else (group, runtime.local_rank(), runtime.local_size())
        )
        content = group, digest, placeholders
        if content != self._frozen_content:
            # Every group starts with the first buffer, so the second is rarely allocated.
            is_same_group = self._frozen_content is not None and self._frozen_key.group == group
            key = StateKey(
                group, self._frozen_key.number + 1 if is_same_group else group % 2, ranks
            )
            self._frozen.write(key, rank, tensors)
            self._frozen_key = key
            self._frozen_content = content
        return self._frozen_key, placeholders

    def commits(self, *, of_any_stage: bool = False) -> list[Commit]:
        """Returns the commits that can be restored, newest first."""
        records = [self.peek(previous=previous) for previous in (False, True)]
        records = [item for item in records if of_any_stage or item.get("stage") == self.stage]
        return [Commit(*item["commit"]) for item in records if item and self._is_complete(item)]

    def load(self, commit: Commit) -> dict[str, Any] | None:
        """Returns a copy of a commit, or None if other ranks have overwritten its shared part."""
        record = self.read(previous=not self._is_last(commit))
        data: dict[str, Any] | None = record["data"]
        if record["shared"] is not None:
            assert self._shared
            data = self._shared.restore_tensors(data, StateKey(*record["shared"]))
        if data is not None and record["frozen"] is not None:
            key, placeholders = record["frozen"]
            if (found := self._frozen.restore_tensors(placeholders, StateKey(*key))) is None:
                return None
            for name, tensors in found.items():
                data[name].update(tensors)
        return data

    def private_copy(self) -> CommitMemory:
        """Returns a private memory with the last commit."""
        copy = CommitMemory([])
        for commit in self.commits()[:1]:
            if (data := self.load(commit)) is not None:
                copy.store(commit, data)
        return copy

    def return_to(self, commit: Commit) -> None:
        """Discards the commit after ``commit``, if there is one, so that ``store`` replaces it."""
        if not self._is_last(commit):
            self.undo()

    def _is_last(self, commit: Commit) -> bool:
        return Commit(*self.peek()["commit"]) == commit

    def _is_complete(self, record: dict[str, Any]) -> bool:
        if record["frozen"] is not None:
            key, placeholders = record["frozen"]
            if not self._frozen.has_tensors(placeholders, StateKey(*key)):
                return False
        if record["shared"] is None:
            return True
        assert self._shared
        return self._shared.has_tensors(record["data"], StateKey(*record["shared"]))
