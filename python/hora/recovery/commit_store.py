"""A trainer's checkpoint directories, kept in the commit memory of two hosts each.

The files that the ranks of a host write are that host's *part* of a commit. The first rank of each
host, its *leader*, stores the host's part and a replica of the previous host's part. A commit is
complete if each of its parts is on some host.

A leader's memory holds two commits. No leader writes a commit before all have written the one
before, so a failure at any moment leaves a complete commit, unless two adjacent hosts are lost.
When a training ends, a record without parts follows its last commit and marks it as finished.
"""

from __future__ import annotations

import enum
import functools
import os
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from hora import c10d_backend
from hora.membership.detect import session
from hora.membership.restarts import make_scratch_directory
from hora.torch.elastic.storage.snapshot import Snapshot

Files = dict[str, torch.Tensor]  # the bytes of each file, by relative path
Listing = dict[str, int]  # the size of each file, by relative path


class StoredCommit(NamedTuple):
    """A complete commit. The lists have one item per part."""

    number: int
    header: dict[str, Any]
    listings: list[Listing]
    holders: list[list[int]]  # the ranks that hold the part
    is_finished: bool  # its training has returned


class Outcome(enum.IntEnum):
    """How far a rank got in the last restart that found a commit."""

    NONE = 0  # it had no such restart, or has completed a step in it
    STARTED = 1  # it began to resume, and ended before it completed a step
    STARTED_TWICE = 2  # the same happened in the restart before
    RAISED = 3  # it began to resume, and raised an exception before it completed a step
    RAISED_LATER = 4  # it completed a step, and raised an exception before the next commit
    BYPASSED = 5  # it began without the commit, and ended before it completed a step


class CommitStore:
    """Owns a process group and this host's scratch directory. Not thread-safe.

    The constructor and all public methods but ``set_outcome`` are collective.
    """

    def __init__(self) -> None:
        self._group: Any = None
        self.rank = 0
        if dist.is_initialized() and dist.get_world_size() > 1:
            c10d_backend.register()
            self._group = dist.new_group(backend=c10d_backend.NAME)
            self.rank = dist.get_rank()
        hosts = self.allgather(os.environ["GROUP_RANK"])
        self.size = len(hosts)
        self._leaders = sorted({hosts.index(host) for host in hosts})
        leader = hosts.index(hosts[self.rank])
        self._host = self._leaders.index(leader)
        self._is_leader = leader == self.rank
        self._previous_host = (self._host - 1) % len(self._leaders)
        self._scratch: Path | None
        self._scratch, self._scratch_error = self.allgather(self._make_scratch())[leader]
        self._number = 0  # the highest number that any commit has had
        self._has_commit = False  # this store has written or restored the newest commit

    def allgather(self, value: Any) -> list[Any]:
        """Returns the ``value`` of each rank."""
        if self._group is None:
            return [value]
        values: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(values, value, self._group)
        return values

    def _make_scratch(self) -> tuple[Path | None, str]:
        """Creates the scratch directory on a leader, if its disk has room, or returns the error."""
        try:
            return make_scratch_directory() if self._is_leader else None, ""
        except OSError as error:
            return None, str(error)

    def _directory(self, name: str) -> Path:
        if self._scratch is None:
            raise OSError(self._scratch_error)
        return self._scratch / name

    def _remove(self, name: str) -> None:
        if self._is_leader and self._scratch is not None:
            shutil.rmtree(self._scratch / name, ignore_errors=True)

    def outcomes(self, commit: StoredCommit) -> list[Outcome]:
        """Returns each rank's last ``set_outcome`` for a commit."""
        number, outcome = _memory().note
        return list(map(Outcome, self.allgather(outcome if number == commit.number else 0)))

    def set_outcome(self, commit: StoredCommit, outcome: Outcome) -> None:
        """Records this rank's progress in memory that survives it."""
        _memory().note = commit.number, outcome

    def find(self) -> StoredCommit | None:
        """Returns the newest complete commit. Must precede all other calls but ``allgather``."""
        records = [_memory().peek(previous=item) for item in (False, True) if self._is_leader]
        held = self.allgather([{**item, "parts": list(item["parts"])} for item in records if item])
        by_number = {record["number"]: record for records in held for record in records}
        self._number = max(by_number, default=0)
        is_finished = False
        for number, record in sorted(by_number.items(), reverse=True):
            if not record["listings"]:
                is_finished = True
                continue
            holders: list[list[int]] = [[] for _ in record["listings"]]
            for rank, records in enumerate(held):
                for part in next((r["parts"] for r in records if r["number"] == number), ()):
                    holders[int(part)].append(rank)
            if all(holders):
                header = record["header"]
                listings = record["listings"]
                return StoredCommit(number, header, listings, holders, is_finished)
        return None

    def restore(self, commit: StoredCommit) -> Path:
        """Returns a directory with all files of ``commit``, which exists until the next ``store``.

        Also gives a new host its copies, so that the commit survives the next failure. Raises
        OSError on all ranks if a host cannot write the files.
        """
        self._has_commit = True
        error = ""
        if self._is_leader:
            memory = _memory()
            while memory.number > commit.number:
                memory.undo()
            is_held = memory.number == commit.number
            parts = self._collect(commit, memory.read()["parts"] if is_held else {})
            try:
                if not is_held:
                    kept = {str(host): parts[host] for host in (self._host, self._previous_host)}
                    _write_record(commit.number, commit.header, commit.listings, kept)
                for files in parts:
                    _write_files(self._directory("restored"), files)
            except OSError as cause:
                error = f"rank {self.rank} cannot unpack it in TMPDIR: {cause}"
        if errors := list(filter(None, self.allgather(error))):
            self._remove("restored")
            raise OSError(errors[0])
        return self._directory("restored")

    def bypass(self, commit: StoredCommit) -> None:
        """Keeps a commit that the training does not resume, until it is replaced or finished."""
        self._has_commit = True
        self.set_outcome(commit, Outcome.BYPASSED)

    def _collect(self, commit: StoredCommit, held: dict[str, Files]) -> list[Files]:
        """Returns all parts on each leader. The leaders transfer them in the same order."""
        parts = []
        for host, holders in enumerate(commit.holders):
            if self.rank == holders[0]:
                for leader in set(self._leaders) - set(holders):
                    for work in self._send(held[str(host)], leader):
                        work.wait()
            is_held = self.rank in holders
            listing = commit.listings[host]
            parts.append(held[str(host)] if is_held else self._receive(listing, holders[0]))
        return parts

    def next_directory(self) -> Path:
        """Returns the directory into which the ranks of this host write the next commit."""
        self._number += 1
        directory = self._directory(str(self._number))
        directory.mkdir(exist_ok=True)
        return directory

    def store(self, header: dict[str, Any] | None) -> None:
        """Stores and deletes the directory of ``next_directory``. None only deletes it.

        All ranks must have finished writing, and must pass the same plain data as ``header``.
        """
        if header is not None:
            self._has_commit = True
            own = _map_files(self._directory(str(self._number))) if self._is_leader else {}
            by_rank = self.allgather({name: data.numel() for name, data in own.items()})
            if self._is_leader:
                listings = [by_rank[leader] for leader in self._leaders]
                _write_record(self._number, header, listings, self._replicate(own, listings))
        self._remove(str(self._number))
        self._remove("restored")

    def _replicate(self, own: Files, listings: list[Listing]) -> dict[str, Files]:
        parts = {str(self._host): own}
        if (previous := self._previous_host) != self._host:
            sends = self._send(own, self._leaders[(self._host + 1) % len(self._leaders)])
            parts[str(previous)] = self._receive(listings[previous], self._leaders[previous])
            for work in sends:
                work.wait()
        return parts

    def discard(self) -> None:
        """Deletes all commits."""
        _memory().note = 0, Outcome.NONE
        while self._is_leader and _memory().number:
            _memory().undo()
        self.allgather(None)

    def close(self) -> None:
        """Marks the last commit as finished, and deletes the scratch directory and the group."""
        if self._has_commit and self._is_leader:
            _write_record(self._number + 1, {}, [], {})
        self.allgather(None)  # all hosts have the mark, and no rank reads the restored files
        self._remove("")
        if self._group is not None:
            dist.destroy_process_group(self._group)

    def _send(self, files: Files, rank: int) -> list[Any]:
        contents = [files[name] for name in sorted(files)]
        return [dist.isend(data, rank, self._group) for data in contents if data.numel()]

    def _receive(self, listing: Listing, rank: int) -> Files:
        files = {name: _new_bytes(listing[name]) for name in sorted(listing)}
        for data in files.values():
            if data.numel():
                dist.recv(data, rank, self._group)
        return files


@functools.cache
def _memory() -> Snapshot:
    own, *shared = session.checkpoint_memory_fds(across_restarts=True)
    for descriptor in shared:
        os.close(descriptor)
    return Snapshot(own)


def _write_record(
    number: int, header: dict[str, Any], listings: list[Listing], parts: dict[str, Files]
) -> None:
    record = {"number": number, "header": header, "listings": listings, "parts": parts}
    _memory().write(number, record)


def _new_bytes(size: int) -> torch.Tensor:
    return torch.empty(size, dtype=torch.uint8, device="cpu")


def _map_files(directory: Path) -> Files:
    """Maps the files below a directory. Unlike ``Path.rglob``, it skips none after an I/O error."""
    files: Files = {}
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                inner = _map_files(directory / entry.name)
                files |= {f"{entry.name}/{name}": data for name, data in inner.items()}
            elif entry.is_file():
                size = entry.stat().st_size
                files[entry.name] = (
                    torch.from_file(entry.path, False, size, dtype=torch.uint8, device="cpu")
                    if size
                    else _new_bytes(0)
                )
    return files


def _write_files(directory: Path, files: Files) -> None:
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data.numpy().data)
