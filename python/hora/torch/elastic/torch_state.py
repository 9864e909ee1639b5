"""The elastic state of a PyTorch training loop."""

from __future__ import annotations

import copy
import os
from typing import Any

import torch

from hora import _core, runtime
from hora.errors import UsageError
from hora.membership import detect
from hora.torch.elastic.disk_checkpoint import DiskCheckpoint
from hora.torch.elastic.object_state import ObjectState, State
from hora.torch.elastic.replication import adopt_replicas, match_state_to_rank, replicate_state
from hora.torch.elastic.shards import Shards
from hora.torch.elastic.shared_snapshot import (
    SharedSnapshot,
    StateKey,
    extract_tensors,
    restore_tensors,
)
from hora.torch.elastic.snapshot import Snapshot
from hora.torch.objects import allgather_object, broadcast_object
from hora.torch.operations.barriers import barrier
from hora.torch.optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer_state import has_rank_local_state, load_optimizer_state, resume_optimizer
from hora.torch.serialization import encode
from hora.torch.state import broadcast_optimizer_state, broadcast_parameters

_SHARED = "_shared"  # snapshot key: the StateKey of the tensors in the SharedSnapshot
_REPLICAS = "_mirrored"  # snapshot key: the replicas of ranks on another host
_RANK = "_rank"  # snapshot key: the owner's rank, if the state is rank-local


class TorchState(ObjectState):
    """The state of a PyTorch training loop. Each argument becomes an attribute.

        state = TorchState(model, optimizer, scheduler=scheduler, sampler=sampler, epoch=0)
        state.epoch += 1

    Objects with ``state_dict`` and ``load_state_dict`` are saved through these methods, and others
    as in ``ObjectState``. Under ``horarun --min-np``, the plain data and tensors committed by the
    first ``TorchState`` of a process survive the death of that process.
    """

    _memory_in_use = False
    _is_replicated = False
    _group: int

    def __init__(
        self,
        model: torch.nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        **kwargs: Any,
    ) -> None:
        given = {"model": model, "optimizer": optimizer, **kwargs}
        stateful = {name: value for name, value in given.items() if _has_state(value)}
        # _group identifies the group that made a commit; two groups can have equal commit counts.
        super().__init__(**{name: given[name] for name in given if name not in stateful}, _group=0)
        self._stateful = list(stateful)
        for name, value in stateful.items():
            setattr(self, name, value)
        self._opaque: set[str] = set()  # the names of values that a snapshot cannot encode
        self._opaque_copies: dict[int, dict[str, Any]] = {}  # their copies, by snapshot number
        memory = [] if TorchState._memory_in_use else detect.session.checkpoint_memory_fds()
        self._snapshot = Snapshot(*memory[:1])
        self._shm = SharedSnapshot(memory[1:]) if memory[1:] else None  # shared by the host
        self._is_collective = False  # all ranks save the same commit and then synchronize
        TorchState._memory_in_use = True
        self._checkpoint: DiskCheckpoint | None = None
        self._is_new = True
        self._has_local_state = False  # this rank holds a state from the previous group
        if not self._snapshot.number:
            self.save()

    def keep_in(self, directory: str | os.PathLike[str], every: int = 100) -> None:
        """Also writes commits to disk, and resumes from the newest checkpoint found there.

        Call it on all ranks before the training function. Rank 0 writes in the background. A
        restarted job may have a different number of ranks.

        Args:
            directory: The checkpoint directory. It is created if necessary.
            every: The number of commits between checkpoints.

        Raises:
            UsageError: The state holds a value that is neither plain data nor a tensor.
        """
        if every < 1:
            raise UsageError(f"keep_in(every={every!r}): expected a positive integer")
        encode(self._data(), "the state")
        self._checkpoint = DiskCheckpoint(directory, every)

    def keep_on_another_host(self) -> None:
        """Replicates each rank's local state to the next host at every commit.

        When a host is lost, ranks that join the next group adopt its replicas. Call it on all ranks
        before the training function. Nothing is sent if all ranks have the same state.
        """
        self._is_replicated = True

    def commit(self) -> None:
        """Saves a commit. The ranks of a host each copy a part of the data that they share."""
        # The default check_host_updates is a barrier: when it returns, all ranks have saved.
        self._is_collective = type(self).check_host_updates is State.check_host_updates
        try:
            super().commit()
        finally:
            self._is_collective = False

    def save(self) -> None:
        """Writes the state to the snapshot and, if enabled, to replicas and to disk."""
        data = self._data()
        number = self._commits + 1
        own = self._write_shared(number, data)
        if self._is_collective and self._is_rank_local():
            own[_RANK] = runtime.rank()
            if self._is_replicated:
                own[_REPLICAS] = replicate_state(self._rank_local_entries(own))
        self._write(number, own)
        if self._checkpoint is not None and runtime.rank() == 0:
            self._checkpoint.maybe_write(self._commits, data)

    def _rank_local_entries(self, data: dict[str, Any]) -> dict[str, Any]:
        """Returns the entries of a snapshot that can differ between ranks."""
        local_types = (torch.nn.Module, DistributedOptimizer)
        names = [name for name in self._stateful if isinstance(getattr(self, name), local_types)]
        return {name: data[name] for name in (*names, _RANK) if name in data}

    def _write(self, number: int, data: dict[str, Any]) -> None:
        own = dict(data)
        opaque = {name: copy.deepcopy(own.pop(name)) for name in self._opaque & own.keys()}
        try:
            self._snapshot.write(number, own)
        except UsageError:
            if self._checkpoint is not None:
                raise
            self._opaque |= {name for name, value in own.items() if not _is_plain(value)}
            self._write(number, data)
            return
        self._opaque_copies = {number: opaque, number - 1: self._opaque_copies.get(number - 1, {})}

    def _write_shared(self, number: int, data: dict[str, Any]) -> dict[str, Any]:
        """Writes this rank's part of the shared tensors and returns the remaining data."""
        if self._shm is None or not self._is_collective or runtime.local_size() == 1:
            return dict(data)
        if not (addresses := self._identical_tensors()):
            return dict(data)
        key = StateKey(self._group, number, runtime.local_size())
        own, tensors = extract_tensors(data, addresses)
        self._shm.write(key, runtime.local_rank(), tensors)
        return {**own, _SHARED: tuple(key)}

    def _identical_tensors(self) -> set[int]:
        """Returns the addresses of the tensors that are identical on all ranks."""
        found: list[Any] = []
        for optimizer in self._synchronous_optimizers():
            found += parameters_of(optimizer)
            found += [item for state in optimizer.state.values() for item in state.values()]
        return {item.data_ptr() for item in found if isinstance(item, torch.Tensor)} - {0}

    def _digest(self) -> int:
        optimizers = self._synchronous_optimizers() if self._is_collective else []
        return _core.checksum([item for each in optimizers for item in parameters_of(each)])

    def _synchronous_optimizers(self) -> list[torch.optim.Optimizer]:
        """Returns the optimizers that take the same steps on all ranks."""
        if self._is_rank_local():
            return []
        values = [getattr(self, name) for name in self._stateful]
        if any(isinstance(value, Shards) for value in values):
            return [value for value in values if isinstance(value, torch.optim.Optimizer)]
        distributed = [value for value in values if isinstance(value, DistributedOptimizer)]
        return [item for item in distributed if item.process_set.size() == runtime.size()]

    def restore(self) -> None:
        """Restores the last commit that was saved completely."""
        data = self._read_last_complete()
        number = self._snapshot.number if data else 1
        self._commits = number - 1
        data.pop(_REPLICAS, None)
        data.pop(_RANK, None)
        self._load({"_group": 0} | data | copy.deepcopy(self._opaque_copies.get(number, {})))

    def _read_last_complete(self) -> dict[str, Any]:
        """Returns a copy of the last state whose shared tensors all local ranks have written.

        Returns an empty dict if the other ranks have since overwritten those tensors.
        """
        for _ in range(2):
            data = self._snapshot.read()
            key = data.pop(_SHARED, None)
            if key is None:
                return data
            assert self._shm
            complete: dict[str, Any] | None = restore_tensors(data, StateKey(*key), self._shm)
            if complete is not None:
                return complete
            self._snapshot.undo()
        return {}

    def on_reset(self) -> None:
        """Notes that this rank holds a state of the previous group, and runs the callbacks."""
        self._has_local_state = self._group > 0
        super().on_reset()

    def sync(self) -> None:
        """Loads the newest commit on all ranks, even if the process that made it has died."""
        if self._is_new:
            self._load_previous()
        self._is_new = False
        self._is_collective = True
        try:
            super().sync()
            if detect.is_elastic():
                barrier()  # all parts must be written before the next commit
        finally:
            self._is_collective = False
        self._has_local_state = False

    def newest_rank(self) -> int:
        """Returns the lowest rank that holds the newest commit.

        With rank-local state, that is the newest commit that all surviving ranks have completed.
        """
        local = [self._commits, self._group, self._has_local_state]
        content = [*self._names, *self._stateful]
        gathered = allgather_object([local, content], "hora.elastic.commits", allow_pickle=False)
        _verify_same_names([names for _, names in gathered])
        found = [commit for commit, _ in gathered]
        newest = max(found)
        self._is_resumed = newest[2]
        if self._is_resumed and self._is_rank_local():
            newest = min(item for item in found if item[1:] == newest[1:])
            if local == [newest[0] + 1, *newest[1:]]:
                self._snapshot.undo()
                self.restore()
                local = newest
        self._has_local_state = self._is_resumed and local == newest
        self._commits = newest[0]
        self._group = 1 + max(group for _, group, _ in found)
        return found.index(newest)

    def _is_rank_local(self) -> bool:
        return any(has_rank_local_state(getattr(self, name)) for name in self._stateful)

    def _load_previous(self) -> None:
        """Loads the checkpoint or snapshot that an earlier process left."""
        written = None
        if self._checkpoint is not None and runtime.local_rank() == 0:
            written = self._checkpoint.newest(after=self._snapshot.number - 1)
        if written is not None:
            self._commits, data = written
            self._load(data)
        elif self._read_last_complete().get("_group"):
            self.restore()
            self._has_local_state = True

    def _data(self) -> dict[str, Any]:
        data = {name: getattr(self, name).state_dict() for name in self._stateful}
        return data | {name: getattr(self, name) for name in self._names}

    def _load(self, data: dict[str, Any]) -> None:
        for name, value in data.items():
            if name not in self._stateful:
                setattr(self, name, value)
            elif isinstance(getattr(self, name), torch.optim.Optimizer):
                load_optimizer_state(getattr(self, name), value)
            else:
                getattr(self, name).load_state_dict(value)

    def _broadcast_from(self, root: int) -> None:
        own = self._read_last_complete() if self._has_local_state else {}
        if self._is_resumed and self._is_rank_local():
            if self._is_replicated:
                own = adopt_replicas(own.get(_REPLICAS)) | own
            own = match_state_to_rank(self._rank_local_entries(own), own.get(_RANK, -1))
        super()._broadcast_from(root)
        for name in self._stateful:
            value = getattr(self, name)
            if isinstance(value, torch.nn.Module):
                broadcast_parameters(value, root)
                if name in own and self._is_rank_local():
                    value.load_state_dict(own[name])
            elif isinstance(value, DistributedOptimizer) and self._is_resumed:
                resume_optimizer(value, root, own.get(name))
            elif isinstance(value, torch.optim.Optimizer):
                broadcast_optimizer_state(value, root)
            else:
                state = broadcast_object(value.state_dict(), root, name=f"hora.elastic.{name}")
                value.load_state_dict(state)


def _verify_same_names(names: list[list[str]]) -> None:
    """Raises ``UsageError`` on all ranks if their states have different attribute names."""
    for rank, others in enumerate(names):
        if difference := set(names[0]) ^ set(others):
            raise UsageError(
                f"the states of rank 0 and rank {rank} differ: only one of them has "
                f"{', '.join(sorted(difference))}"
            )


def _is_plain(value: Any) -> bool:
    try:
        encode(value, "")
    except UsageError:
        return False
    return True


def _has_state(value: Any) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
