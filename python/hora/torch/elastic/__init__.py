"""Training that outlives ranks: Horovod's ``hvd.elastic``.

    state = hvd.elastic.TorchState(model, optimizer, epoch=0, sampler=sampler)

    @hvd.elastic.run
    def train(state):
        ...  # state.commit() after each step, or every few steps

    train(state)

Started with ``horarun -np 4 --min-np 2``: when a rank fails, the others go back to the last commit,
form another group in the same processes, and call ``train`` again. Another process takes the place
of the one that failed, and joins them at a commit.
"""

from __future__ import annotations

import copy
import os
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch

from hora import _core, runtime
from hora.data import ElasticSampler
from hora.elastic import run
from hora.errors import DivergenceWarning, HostsUpdatedInterrupt, UsageError
from hora.membership import detect
from hora.torch.elastic.disk_checkpoint import StateFiles
from hora.torch.elastic.replication import inherited, mirrored, of_this_rank
from hora.torch.elastic.shards import Shards
from hora.torch.elastic.shared_snapshot import HostCopies, StateKey, put_back, take_out
from hora.torch.elastic.snapshot import Snapshot
from hora.torch.objects import allgather_object, broadcast_object
from hora.torch.operations.allreduces import Max, allreduce_
from hora.torch.operations.barriers import barrier
from hora.torch.optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer_state import has_rank_local_state, load_optimizer_state, resume_optimizer
from hora.torch.serialization import encode
from hora.torch.state import broadcast_optimizer_state, broadcast_parameters

__all__ = ["ElasticSampler", "ObjectState", "Shards", "State", "TorchState", "run"]

_SHARED = "_shared"  # says in a snapshot under which key the ranks of the host have copied the rest
_MIRRORED = "_mirrored"  # in a snapshot: what this rank keeps for those of another host
_RANK = "_rank"  # in a snapshot, where ranks differ: whose it is


class State:
    """Base of all states: a subclass says how it is saved, restored and brought to all ranks.

    The arguments are there for Horovod's sake.
    """

    _has_diverged = False  # this group has said so

    def __init__(self, bcast_object: Any = None, get_rank: Any = None) -> None:
        del bcast_object, get_rank
        self._commits = 0
        self._reset_callbacks: list[Callable[[], Any]] = []

    def register_reset_callbacks(self, callbacks: Sequence[Callable[[], Any]]) -> None:
        """These are called whenever the ranks have formed another group, before ``sync``.

        A learning rate that depends on ``hvd.size()`` is set there.
        """
        self._reset_callbacks.extend(callbacks)

    def on_reset(self) -> None:
        """The ranks have formed another group."""
        self._has_diverged = False
        self.reset()
        for callback in self._reset_callbacks:
            callback()

    def reset(self) -> None:
        """For subclasses: what has to be set anew in another group, before its state arrives."""

    def commit(self) -> None:
        """Remembers the state in memory, and lets ranks in that wait to join.

        All ranks call it after the same steps. After a failure, training goes on from here. Raises
        ``HostsUpdatedInterrupt`` for ``hvd.elastic.run`` when somebody joins.
        """
        self._commits += 1
        self.save()
        detect.have_committed()
        self.check_host_updates()

    def check_host_updates(self) -> None:
        """Raises ``HostsUpdatedInterrupt`` on all ranks when another process waits to join."""
        if not detect.is_elastic():
            return
        digest = self._digest()
        words = torch.tensor([detect.is_awaited(), digest, -digest], device="cpu")
        is_awaited, most, least = allreduce_(words, op=Max, name="hora.elastic.awaited").tolist()
        if most != -least and not self._has_diverged:
            self._has_diverged = True
            _warn_of_divergence(digest, self._commits)
        if is_awaited:
            raise HostsUpdatedInterrupt

    def _digest(self) -> int:
        """Of what has just been committed and must be the same on all ranks."""
        return 0

    def newest_rank(self) -> int:
        """The first of those that have committed most: the others may have missed the last one."""
        commits = allgather_object(self._commits, name="hora.elastic.commits", allow_pickle=False)
        self._commits = max(commits)
        return commits.index(self._commits)

    def save(self) -> None:
        """Copies the state into memory of its own."""
        raise NotImplementedError

    def restore(self) -> None:
        """Goes back to what was saved last."""
        raise NotImplementedError

    def sync(self) -> None:
        """Gives all ranks the same state, and saves it."""
        raise NotImplementedError


class ObjectState(State):
    """Keyword arguments become attributes: numbers and whatever else can be pickled."""

    def __init__(self, bcast_object: Any = None, get_rank: Any = None, **kwargs: Any) -> None:
        super().__init__(bcast_object, get_rank)
        self._names = list(kwargs)
        for name, value in kwargs.items():
            setattr(self, name, value)
        self._saved = copy.deepcopy(kwargs)
        self._saved_commits = 0

    def save(self) -> None:
        """Copies the attributes."""
        self._saved = copy.deepcopy({name: getattr(self, name) for name in self._names})
        self._saved_commits = self._commits

    def restore(self) -> None:
        """Sets them to what was saved."""
        self._commits = self._saved_commits  # sync may have broken off
        for name, value in copy.deepcopy(self._saved).items():
            setattr(self, name, value)

    def sync(self) -> None:
        """Gives all ranks the attributes of the rank that has committed most."""
        self._take_from(self.newest_rank())
        self.save()

    def _take_from(self, root: int) -> None:
        if not self._names:
            return
        mine = {name: getattr(self, name) for name in self._names}
        received = broadcast_object(mine, root, name="hora.elastic.objects")
        if runtime.rank() != root:
            for name, value in received.items():
                setattr(self, name, value)


class TorchState(ObjectState):
    """Keeps what has a ``state_dict`` through that, and everything else as an ``ObjectState``.

        state = TorchState(model, optimizer, scheduler=scheduler, sampler=sampler, epoch=0)

    All of them are attributes: ``state.epoch += 1``. Under ``horarun --min-np`` what the first
    state of a process has committed outlives that process, as far as it is plain data and tensors.
    """

    _memory_is_taken = False
    _is_mirrored = False
    _group: int

    def __init__(
        self,
        model: torch.nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        **kwargs: Any,
    ) -> None:
        given = {"model": model, "optimizer": optimizer, **kwargs}
        stateful = {name: value for name, value in given.items() if _has_state(value)}
        # _group: the number of the one that has committed. Another one may have been as far.
        super().__init__(**{name: given[name] for name in given if name not in stateful}, _group=0)
        self._stateful = list(stateful)
        for name, value in stateful.items():
            setattr(self, name, value)
        self._opaque: set[str] = set()  # the names of what a snapshot cannot hold
        self._others: dict[int, dict[str, Any]] = {}  # copies of it, by the snapshot's number
        memory = [] if TorchState._memory_is_taken else detect.lasting_memory()
        self._snapshot = Snapshot(*memory[:1])
        self._copies = HostCopies(memory[1:]) if memory[1:] else None
        self._is_together = False  # all ranks save the same state, and wait for each other
        TorchState._memory_is_taken = True
        self._files: StateFiles | None = None
        self._is_new = True
        self._has_own = False  # a state that this rank has had in the group before this one
        if not self._snapshot.number:
            self.save()

    def keep_in(self, directory: str | os.PathLike[str], every: int = 100) -> None:
        """Writes every so many commits to a directory, too, and goes on from the newest one there.

        Call it before the training function, on all ranks. Rank 0 writes, while training goes on.
        A job that is started again may have another number of ranks. Raises ``UsageError`` for what
        is neither plain data nor a tensor.
        """
        if every < 1:
            raise UsageError(f"keep_in(every={every!r}): a whole number from 1 is needed")
        encode(self._data(), "the state")
        self._files = StateFiles(directory, every)

    def keep_on_another_host(self) -> None:
        """Lets each commit send what only this rank knows to the next host.

        When a host is lost, ranks that join the next group take that up. Call it before the
        training function, on all ranks. Where all ranks have the same state, nothing is sent.
        """
        self._is_mirrored = True

    def commit(self) -> None:
        """As of ``State``. Ranks of a host share the work where their states are the same."""
        # Who returns from the check knows that all have saved.
        self._is_together = type(self).check_host_updates is State.check_host_updates
        try:
            super().commit()
        finally:
            self._is_together = False

    def save(self) -> None:
        """Copies everything."""
        data = self._data()
        number = self._commits + 1
        own = self._share(number, data)
        if self._is_together and self._differs_by_rank():
            own[_RANK] = runtime.rank()
            if self._is_mirrored:
                own[_MIRRORED] = mirrored(self._learnt(own))
        self._write(number, own)
        if self._files is not None and runtime.rank() == 0:
            self._files.offer(self._commits, data)

    def _learnt(self, data: dict[str, Any]) -> dict[str, Any]:
        """What of a snapshot may be this rank's own."""
        learners = (torch.nn.Module, DistributedOptimizer)
        names = [name for name in self._stateful if isinstance(getattr(self, name), learners)]
        return {name: data[name] for name in (*names, _RANK) if name in data}

    def _write(self, number: int, data: dict[str, Any]) -> None:
        own = dict(data)
        others = {name: copy.deepcopy(own.pop(name)) for name in self._opaque & own.keys()}
        try:
            self._snapshot.write(number, own)
        except UsageError:
            if self._files is not None:
                raise
            self._opaque |= {name for name, value in own.items() if not _is_plain(value)}
            self._write(number, data)
            return
        self._others = {number: others, number - 1: self._others.get(number - 1, {})}

    def _share(self, number: int, data: dict[str, Any]) -> dict[str, Any]:
        """Copies this rank's part of what all know alike; returns what is left for it alone."""
        if self._copies is None or not self._is_together or runtime.local_size() == 1:
            return dict(data)
        if not (addresses := self._alike()):
            return dict(data)
        key = StateKey(self._group, number, runtime.local_size())
        own, tensors = take_out(data, addresses)
        self._copies.write(key, runtime.local_rank(), tensors)
        return {**own, _SHARED: tuple(key)}

    def _alike(self) -> set[int]:
        """Where tensors begin that are the same on all ranks: they have learnt them together."""
        found: list[Any] = []
        for optimizer in self._in_step():
            found += parameters_of(optimizer)
            found += [one for state in optimizer.state.values() for one in state.values()]
        return {one.data_ptr() for one in found if isinstance(one, torch.Tensor)} - {0}

    def _digest(self) -> int:
        optimizers = self._in_step() if self._is_together else []
        return _core.checksum([one for each in optimizers for one in parameters_of(each)])

    def _in_step(self) -> list[torch.optim.Optimizer]:
        """The optimizers that take the same steps on all ranks."""
        if self._differs_by_rank():
            return []
        values = [getattr(self, name) for name in self._stateful]
        if any(isinstance(value, Shards) for value in values):
            return [value for value in values if isinstance(value, torch.optim.Optimizer)]
        ours = [value for value in values if isinstance(value, DistributedOptimizer)]
        return [one for one in ours if one.process_set.size() == runtime.size()]

    def restore(self) -> None:
        """Loads what was saved."""
        data = self._saved_last()
        number = self._snapshot.number if data else 1
        self._commits = number - 1
        data.pop(_MIRRORED, None)
        data.pop(_RANK, None)
        self._load({"_group": 0} | data | copy.deepcopy(self._others.get(number, {})))

    def _saved_last(self) -> dict[str, Any]:
        """A copy of the last state that is whole: others may not have come to save their part.

        Empty where there is none: others have gone on since.
        """
        for _ in range(2):
            data = self._snapshot.read()
            key = data.pop(_SHARED, None)
            if key is None:
                return data
            assert self._copies
            whole: dict[str, Any] | None = put_back(data, StateKey(*key), self._copies)
            if whole is not None:
                return whole
            self._snapshot.undo()
        return {}

    def on_reset(self) -> None:
        """The ranks have formed another group."""
        self._has_own = self._group > 0
        super().on_reset()

    def sync(self) -> None:
        """Gives all ranks the state of the newest commit, also of processes that are gone."""
        if self._is_new:
            self._recall()
        self._is_new = False
        self._is_together = True
        try:
            super().sync()
            if detect.is_elastic():
                barrier()  # the next commit needs the parts of all
        finally:
            self._is_together = False
        self._has_own = False

    def newest_rank(self) -> int:
        """The first of those whose state is that of the newest commit.

        Where each rank has a state of its own, that is the newest one that all of them have made.
        """
        mine = [self._commits, self._group, self._has_own]
        content = [*self._names, *self._stateful]
        gathered = allgather_object([mine, content], "hora.elastic.commits", allow_pickle=False)
        _refuse_others([names for _, names in gathered])
        found = [commit for commit, _ in gathered]
        newest = max(found)
        self._is_resumed = newest[2]
        if self._is_resumed and self._differs_by_rank():
            newest = min(one for one in found if one[1:] == newest[1:])
            if mine == [newest[0] + 1, *newest[1:]]:
                self._snapshot.undo()
                self.restore()
                mine = newest
        self._has_own = self._is_resumed and mine == newest
        self._commits = newest[0]
        self._group = 1 + max(group for _, group, _ in found)
        return found.index(newest)

    def _differs_by_rank(self) -> bool:
        return any(has_rank_local_state(getattr(self, name)) for name in self._stateful)

    def _recall(self) -> None:
        """Takes up what a process before this one has left."""
        written = None
        if self._files is not None and runtime.local_rank() == 0:
            written = self._files.newest(after=self._snapshot.number - 1)
        if written is not None:
            self._commits, data = written
            self._load(data)
        elif self._saved_last().get("_group"):
            self.restore()
            self._has_own = True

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

    def _take_from(self, root: int) -> None:
        own = self._saved_last() if self._has_own else {}
        if self._is_resumed and self._differs_by_rank():
            if self._is_mirrored:
                own = inherited(own.get(_MIRRORED)) | own
            own = of_this_rank(self._learnt(own), own.get(_RANK, -1))
        super()._take_from(root)
        for name in self._stateful:
            value = getattr(self, name)
            if isinstance(value, torch.nn.Module):
                broadcast_parameters(value, root)
                if name in own and self._differs_by_rank():
                    value.load_state_dict(own[name])
            elif isinstance(value, DistributedOptimizer) and self._is_resumed:
                resume_optimizer(value, root, own.get(name))
            elif isinstance(value, torch.optim.Optimizer):
                broadcast_optimizer_state(value, root)
            else:
                state = broadcast_object(value.state_dict(), root, name=f"hora.elastic.{name}")
                value.load_state_dict(state)


def _warn_of_divergence(digest: int, commit: int) -> None:
    """Names the ranks whose digest is not the usual one. Collective."""
    digests = allgather_object(digest, "hora.elastic.digests", allow_pickle=False)
    usual = max(digests, key=digests.count)
    odd = ", ".join(f"rank {rank}" for rank, one in enumerate(digests) if one != usual)
    warnings.warn(
        f"since commit {commit}, the parameters of {odd} differ from those of rank "
        f"{digests.index(usual)}. Does the script change them on some ranks only? Do hosts have "
        "different processors or versions of PyTorch? state.sync() makes them equal again",
        DivergenceWarning,
        stacklevel=5,
    )


def _refuse_others(names: list[list[str]]) -> None:
    """Raises ``UsageError`` on all ranks if what is in their states has other names."""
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
