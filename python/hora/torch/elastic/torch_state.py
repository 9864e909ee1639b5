"""The elastic state of a PyTorch training loop."""

from __future__ import annotations

import itertools
import os
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import torch

from hora import runtime
from hora._internal.script_warnings import warn
from hora.core.ops import reset_count
from hora.elastic.state import wait_for_device
from hora.errors import HostsUpdatedInterrupt, UsageError
from hora.frameworks.objects import allreduce_max
from hora.membership import detect
from hora.membership.size_options import size_options
from hora.torch.elastic.distributed.fsdp import find_layouts
from hora.torch.elastic.object_state import ObjectState
from hora.torch.elastic.reset_changes import apply_changes, record_changes
from hora.torch.elastic.resume import REPLICAS, Resumed, Status, resume, warn_of_lost_states
from hora.torch.elastic.stages import STAGE, Stage, TorchStageRecorder
from hora.torch.elastic.state.batch_sizes import align_batch_sizes
from hora.torch.elastic.state.broadcasts import (
    broadcast_state,
    complete_positions,
    complete_state,
    has_subsets,
)
from hora.torch.elastic.state.contents import EXTRA, RANDOM, Contents, Positions
from hora.torch.elastic.state.loader_passes import find_started_loaders, start_pass
from hora.torch.elastic.state.outdated_iterators import check_iterator
from hora.torch.elastic.state.recovery_warnings import WARNINGS, causes_at_recovery
from hora.torch.elastic.state.replicated_tensors import ReplicatedTensors
from hora.torch.elastic.state.unfinished_passes import check_saved_pass
from hora.torch.elastic.storage.commit_memory import CommitMemory
from hora.torch.elastic.storage.directory_lock import directory_locks
from hora.torch.elastic.storage.disk_checkpoint import COMMIT, RANKS, DiskCheckpoint
from hora.torch.elastic.storage.frozen_parameters import FrozenParameters, Unchanged
from hora.torch.elastic.storage.replication import gather_states, replicate_state
from hora.torch.elastic.storage.resume_plan import Commit
from hora.torch.operations.barriers import barrier
from hora.torch.optimizer.replica_check import hyperparameters_of
from hora.torch.optimizer_state import has_rank_local_state
from hora.torch_patches.loader_iterator import patch_loader_iterator


class _Agreement(NamedTuple):
    """The values that the ranks agree on before they all save the same commit."""

    digest: int  # this rank's checksum of the parameters
    identical: set[int] | None  # the addresses of the tensors that are equal on all ranks
    unchanged: Unchanged | None  # the frozen parameters, if they are equal on all ranks
    writes_checkpoint: bool


class TorchState(ObjectState):
    """The state of a PyTorch training loop. Each argument becomes an attribute.

        state = TorchState(model, optimizer, scheduler=scheduler, sampler=sampler, epoch=0)
        state.epoch += 1

    Modules, optimizers, generators and other objects with ``state_dict`` and ``load_state_dict``
    are restored in place. Other values are copied. A commit also covers gradients, training modes,
    ``requires_grad``, all buffers and the global random number generators, for each rank. Under
    ``horarun --min-np``, the commits of the state that is training survive the process's death.

    Training starts from the state of rank 0, except that each rank keeps its own generators and its
    own iterables with a ``state_dict``, such as data loaders, unless they are hora's. See also
    ``keep_per_rank``.

    Raises:
        UsageError: A value could not be restored. ``commit`` raises it for later values.
    """

    _resumes_before_reset = True
    _memory_in_use = False  # the first state has horarun's memory until another one trains
    _memory_owner: ClassVar[Callable[[], TorchState | None]] = staticmethod(lambda: None)
    _trained_directories: ClassVar[set[Path]] = set()

    def __init__(
        self,
        model: torch.nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__()
        patch_loader_iterator(start_pass, check_iterator, check_saved_pass)
        find_started_loaders()
        given = {"model": model, "optimizer": optimizer, **kwargs}
        for name, value in given.items():
            setattr(self, name, value)
        self._contents = Contents(self, given)
        descriptors = [] if TorchState._memory_in_use else detect.session.checkpoint_memory_fds()
        TorchState._memory_in_use = True
        if descriptors:
            TorchState._memory_owner = weakref.ref(self)
        self._snapshot = CommitMemory(descriptors)
        self._stages = TorchStageRecorder(self)
        self._frozen = FrozenParameters()
        self._positions: Positions | None = None  # set while sync saves what _resume has loaded
        self._checkpoint: DiskCheckpoint | None = None
        self._is_strict = True
        self._must_resume = False  # keep_in has found checkpoints, and _resume has not run since
        self._any_checkpoint = False  # some rank has called keep_in
        self._is_replicated = False
        self._group = self._serial = 0  # identify the last commit
        self._resumed_in: int | None = None  # the group in which _resume last started
        self._resumed: Resumed | None = None  # set between _resume and the end of sync
        self._needs_reset = False  # sync has to run the reset callbacks
        self._reset_in: int | None = None  # the group in which the callbacks ran before _resume
        self._reset_changes: Any = None  # their effect, until the end of sync
        self._is_survivor = False  # this process has completed a sync
        self._is_saved = False  # commit raised an exception after it had saved
        self._agreement: _Agreement | None = None  # set while all ranks save together
        self.save()

    def keep_in(
        self, directory: str | os.PathLike[str], every: int = 100, *, strict: bool = True
    ) -> None:
        """Also writes commits to disk, and resumes from the newest checkpoint found there.

        Call it on all ranks before the training function. Rank 0 writes the states of all ranks in
        the background. A restarted job may have a different number of ranks. The job stops with
        ``UsageError`` if another job uses the directory, or if it cannot load the checkpoint.

        Args:
            directory: The checkpoint directory. It is created if necessary.
            every: The number of commits between checkpoints.
            strict: If False, attributes that are missing in the checkpoint or in the state cause a
                warning instead of an error.

        Raises:
            UsageError: The state holds a value that only pickle can store.
        """
        if every < 1:
            raise UsageError(f"keep_in(every={every!r}): expected a positive integer")
        self._contents.is_on_disk = True
        try:
            self._contents.capture()
            self._checkpoint = DiskCheckpoint(directory, every)
        finally:
            self._contents.is_on_disk = self._checkpoint is not None
        self._is_strict = strict
        self._must_resume = self._commits == 0 and not self._checkpoint.is_empty()
        if self._must_resume and self._checkpoint.directory in TorchState._trained_directories:
            warn(
                f"keep_in: this state resumes from the checkpoints of another state of this "
                f"process, in {self._checkpoint.directory}. To train another model, as in the next "
                "fold of a cross-validation, give it its own directory",
            )

    def keep_on_another_host(self) -> None:
        """Replicates each rank's local state to the next host at every commit.

        When a host is lost, ranks that join the next group adopt its replicas. Call it on all ranks
        before the training function. Parts that are equal on all ranks are not sent.
        """
        self._is_replicated = True

    def keep_per_rank(self, *names: str) -> None:
        """Marks attributes whose values belong to each rank, so that no rank copies another's.

        Call it on all ranks before the training function. A rank that joins without a saved state
        keeps the values that its script has created.

        Args:
            *names: The names of arguments of the constructor.

        Raises:
            UsageError: The state has no such attribute.
        """
        if unknown := [name for name in names if name not in self._contents.names]:
            raise UsageError(
                f"keep_per_rank: the state has no attribute {unknown[0]!r}. Pass names of the "
                f"constructor's arguments: {', '.join(self._contents.names)}"
            )
        self._contents.per_rank.update(names)

    # --- saving ----------------------------------------------------------------------------------

    def commit(self) -> None:
        """Saves the state as the point to resume from, and admits waiting ranks.

        All ranks must call it after the same steps. While a rank of an elastic job waits in
        ``hvd.join()``, the other ranks' commits have no effect.

        Raises:
            HostsUpdatedInterrupt: A process is waiting to join. ``run`` handles this exception.
            UsageError: A value could not be restored, or the job has not loaded its checkpoint.
        """
        # A script may commit once before it calls the training function.
        if self._checkpoint is not None and self._must_resume and self._commits:
            raise UsageError(
                f"commit: {self._checkpoint.directory} has checkpoints that this job has not "
                "loaded. Call keep_in() before the training function, and decorate that function "
                "with hvd.elastic.run. Use an empty directory to start over"
            )
        self._agreement = self._agree(new_commits=1)
        if self._agreement is None and detect.is_elastic():
            return
        self._is_saved = True
        try:
            super().commit()
        finally:
            self._agreement = None
        self._is_saved = False

    def check_host_updates(self) -> None:
        """Raises ``HostsUpdatedInterrupt`` on all ranks when another process waits to join."""
        try:
            super().check_host_updates()
        except HostsUpdatedInterrupt:
            for entry in self._contents.entries():
                entry.before_interrupt()
            raise

    def _agree(self, new_commits: int) -> _Agreement | None:
        """Prepares a save on all ranks. Returns None if they save separately, as during a join."""
        has_checkpoint = self._checkpoint is not None or self._any_checkpoint
        if not (detect.is_elastic() or has_checkpoint or self._is_replicated):
            return None
        is_due = False
        if self._checkpoint is not None and runtime.rank() == 0:
            directory_locks.acquire(self._checkpoint.directory)
            self._checkpoint.report_errors()
            is_due = self._checkpoint.is_due(self._commits + new_commits)
        for entry in self._contents.entries():
            entry.before_capture()
        entries = self._contents.entries() if detect.is_elastic() else []
        objects = {entry.name: entry.value for entry in entries if not entry.is_per_rank}
        frozen = self._frozen.find_unchanged({} if self._snapshot.is_private else objects)
        replicated = ReplicatedTensors(objects, frozen.checksums)
        present = [rank == runtime.rank() for rank in range(runtime.size())]
        values = [self._commits, self._serial, is_due, frozen.digest, -frozen.digest, *present]
        wait_for_device()  # so the allreduce succeeds only if the step has succeeded on all GPUs
        commits, serial, due, high, low, *rest = allreduce_max(
            values + replicated.checksums, "hora.elastic.commit"
        )
        if not all(rest[: len(present)]):
            return None
        self._commits = commits
        self._serial = serial
        # During a sync, the commit to resume from may occupy either of the shared buffers.
        is_shared = new_commits and self._group
        identical = replicated.addresses(rest[len(present) :]) if is_shared else None
        unchanged = frozen if is_shared and high == -low else None
        return _Agreement(replicated.digest, identical, unchanged, bool(due))

    def _digest(self) -> int:
        return self._agreement.digest if self._agreement else 0

    def _hyperparameters(self) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for name, value in self._contents.objects().items():
            if isinstance(value, torch.optim.Optimizer):
                values |= hyperparameters_of(value, name)
        return values

    def save(self) -> None:
        """Writes the state to memory and, during a commit, to replicas and to disk."""
        if self._resumed_in is None and self._has_commits(of_any_stage=True):
            return  # the memory holds the commits of the process that this one replaces
        data = self._contents.capture(self._positions)
        agreement = self._agreement
        wait_for_device()
        if agreement:
            self._contents.warn_of_new_keys(data)
        if self._stages.stage.returns:
            data[STAGE] = tuple(self._stages.stage)
        replicas = replicate_state(data) if agreement and self._is_replicated else {}
        commit = Commit(self._group, self._serial + 1, self._commits)
        if self._group and runtime.is_initialized():
            commit = Commit(*commit[:3], runtime.rank(), runtime.size(), tuple(replicas))
        identical = agreement.identical if agreement else None
        unchanged = agreement.unchanged if agreement else None
        if self._snapshot.is_private:
            unchanged = self._frozen.find_unchanged(self._contents.objects())
        self._snapshot.store(commit, {**data, REPLICAS: replicas}, identical, unchanged)
        self._serial = commit.serial
        if agreement and agreement.writes_checkpoint:
            others = gather_states(data)
            if self._checkpoint is not None and runtime.rank() == 0:
                stored = Commit(max(commit.group, 1), *commit[1:3], size=runtime.size())
                self._checkpoint.maybe_write(commit.number, {**data, COMMIT: stored, RANKS: others})

    @property
    def _has_own_save(self) -> bool:
        """Whether a subclass may save more than this class."""
        return type(self).save is not TorchState.save

    def _has_commits(self, *, of_any_stage: bool = False) -> bool:
        return any(commit.size for commit in self._snapshot.commits(of_any_stage=of_any_stage))

    def _on_interrupt(self) -> None:
        if not self._is_saved:  # the next group resumes from memory, so save the steps since then
            self.save()
        self._is_saved = False

    def _on_exit(self) -> None:
        if self._checkpoint is not None:
            TorchState._trained_directories.add(self._checkpoint.directory)
            self._checkpoint.wait()
            directory_locks.release(self._checkpoint.directory)
            self._checkpoint.report_errors()

    @property
    def _stage_recorder(self) -> TorchStageRecorder:
        return self._stages

    def _start_over(self, stage: int) -> None:
        """Ignores the commits of earlier stages, and makes the next sync resume again."""
        self._snapshot.stage = stage
        self._group = 0
        self._resumed_in = None
        self._resumed = None
        self._is_survivor = False

    def _take_launcher_memory(self) -> bool:
        """Moves the memory that survives this process to this state. Returns False if needless."""
        if not self._snapshot.is_private:
            return False
        if not (descriptors := detect.session.checkpoint_memory_fds()):
            return False
        if (owner := TorchState._memory_owner()) is not None:
            owner._snapshot = owner._snapshot.private_copy()
        TorchState._memory_owner = weakref.ref(self)
        self._snapshot = CommitMemory(descriptors)
        return True

    # --- resuming --------------------------------------------------------------------------------

    def restore(self) -> None:
        """Restores the last commit that was saved completely."""
        self._resumed = None
        self._is_saved = False
        for commit in self._snapshot.commits():
            if (data := self._snapshot.load(commit)) is not None:
                data.pop(REPLICAS, None)
                self._contents.load(data, f"commit {commit.number}")
                self._commits = commit.number
                return

    def on_reset(self) -> None:
        """Loads the commit to resume from in a new group, and runs the callbacks. Collective."""
        if self._resumed_in not in (None, reset_count()) and self._reset_in != reset_count():
            self._resume(is_resetting=True)
        self._needs_reset = False
        super().on_reset()

    def _reset_first(self, on_reset: Callable[[], None]) -> None:
        self._reset_in = reset_count()
        self._reset_changes = record_changes(self._contents, on_reset)

    def _before_sync(self) -> None:
        if self._resumed is None and (not self._is_survivor or self._reset_in == reset_count()):
            self._resume(is_resetting=False)

    def sync(self) -> None:
        """Loads the newest commit on all ranks, even if the process that made it has died.

        At the start of training, or when the script calls it later, this method instead copies the
        state of rank 0 to the other ranks. Collective.
        """
        self._before_sync()
        try:
            if self._needs_reset:
                self.on_reset()
            self._broadcast_from(self.newest_rank())
            self._apply_reset_changes()
            for entry in self._contents.entries():
                entry.after_sync()
            align_batch_sizes()
            self._contents.prepare_loaders()
            if self._stages.result is not None:
                return  # after a failure, the ranks have to find the finished call on disk again
            if self._resumed and not self._resumed.commit.group and self._any_checkpoint:
                self._stages.write_end()
            self._positions = self._resumed.positions if self._resumed else None
            self._agreement = self._agree(new_commits=0)
            self.save()
            if detect.is_elastic():
                barrier()  # the next commit may overwrite the shared memory of the previous group
        finally:
            self._agreement = self._resumed = self._positions = None
            self._reset_in = None
            self._reset_changes = None
        if not self._is_survivor:
            self._is_survivor = True
            self._stages.discard_end()

    def _apply_reset_changes(self) -> None:
        """Repeats the effect of the callbacks that ran before the commit was loaded. Collective."""
        statuses = self._resumed.statuses if self._resumed else []
        if ranks := [rank for rank, item in enumerate(statuses) if item.has_reset_changes]:
            apply_changes(self._contents, self._reset_changes, ranks[0])

    def newest_rank(self) -> int:
        """Returns a rank that holds the newest commit. Collective."""
        return super().newest_rank() if self._resumed is None else self._resumed.root

    def _broadcast_from(self, root: int) -> None:
        resumed = self._resumed
        if resumed is None or not resumed.commit.group:
            broadcast_state(self._contents, root)
        elif not resumed.plan.is_exact:
            holders = [rank for rank, old in enumerate(resumed.plan.assigned) if old is not None]
            complete_state(self._contents, root, holders)
            complete_positions(self._contents, root, holders, resumed.commit.size)

    def _resume(self, *, is_resetting: bool) -> None:
        """Loads this rank's part of the commit to resume from, if it has one. Collective."""
        contents = self._contents
        checkpoint = self._checkpoint
        is_fresh = not self._has_commits()
        if self._resumed_in is None:
            contents.record_initial_state()
        if is_fresh:  # the script may have changed the state since the constructor saved it
            initial = Commit(0, 0, self._commits, runtime.rank(), runtime.size())
            self._snapshot.store(initial, contents.capture())
        self._resumed_in = reset_count()
        self._must_resume = False
        if self._reset_in != reset_count():  # a further failure has ended the callbacks' group
            self._reset_changes = None
        if checkpoint is not None:
            checkpoint.wait()  # another rank may become the writer
        flags = self._is_survivor, is_resetting, checkpoint is not None, has_subsets(contents)
        try:
            depth = 1 if self._has_own_save else 2  # a subclass keeps only its last commit
            names = [*contents.names, *contents.nested_data()]
            status = Status(names, *flags, self._is_stale, self._stages.stage, self._stages.loaded)
            status = status._replace(
                has_reset=self._reset_in == reset_count(),
                has_reset_changes=self._reset_changes is not None,
            )
            layouts = find_layouts([contents.objects(), contents.capture_values()])
            resumed = resume(self._snapshot, checkpoint, status, depth, layouts)
            self._load(resumed, is_fresh=is_fresh)
        except UsageError:
            if checkpoint is not None:
                checkpoint.protect_existing()
            raise
        commit = resumed.commit
        statuses = resumed.statuses
        self._stages.result = resumed.result
        self._stages.advance_to(resumed.stage)
        if commit.group:
            self._warn_of_loaders(resumed.data or {})
        self._group = resumed.next_group
        self._serial = commit.serial
        self._commits = commit.number
        self._any_checkpoint = any(item.has_checkpoint for item in statuses)
        if checkpoint is not None:
            checkpoint.resume_at(commit.number)
        self._needs_reset = _needs_reset(resumed)
        positions = contents.select_positions(resumed.data or {}) if resumed.plan.is_exact else None
        self._resumed = resumed._replace(data=None, positions=positions)
        self._frozen = FrozenParameters()  # a replacement does not know which ones have changed

    def _load(self, resumed: Resumed, *, is_fresh: bool) -> None:
        contents = self._contents
        commit = resumed.commit
        sharded = [entry.name for entry in contents.entries() if entry.is_sharded]
        if sharded and commit.group and not (resumed.plan.is_exact or resumed.plan.is_resharded):
            held = sorted(resumed.plan.holders)
            raise UsageError(
                f"cannot resume '{sharded[0]}': it is sharded over {commit.size} ranks, but the "
                f"group has {runtime.size()} ranks and the shards of ranks {held}. Set "
                f"{size_options().minimum} to the full size, and use keep_in() or "
                "keep_on_another_host()"
            )
        is_rank_local = any(map(has_rank_local_state, contents.objects().values()))
        warn_of_lost_states(resumed, is_rank_local=is_rank_local or bool(contents.per_rank))
        if resumed.path is not None and not self._is_strict:
            broadcast_state(contents, 0)  # for the attributes that the checkpoint lacks
        if resumed.result is not None and resumed.path is None and runtime.rank() == 0:
            warn(
                f"keep_in: the job skips {self._stages.stage.signature}, which has finished, but "
                "its final state was not saved. The script sees an older state until it reaches "
                "the call of the checkpoint. Raise HORA_STAGE_MEMORY_BYTES to prevent this",
            )
        is_current = is_fresh and not commit.group and not resumed.plan.moves
        if resumed.data is None or is_current:
            return
        self._stages.advance_to(Stage(*resumed.data.pop(STAGE, ())))
        if resumed.path is not None:
            self._check_names(resumed.data, str(resumed.path))
            if EXTRA not in resumed.data and runtime.rank() == 1:
                self._warn_of_copies(resumed.path)
        if resumed.plan.assigned[runtime.rank()] is None:  # it has its shards in rank 0's state
            for name in contents.per_rank_keys():
                resumed.data.pop(name, None)
        contents.load(resumed.data, str(resumed.path or f"commit {commit.number}"))

    def _warn_of_loaders(self, data: dict[str, Any]) -> None:
        """Warns on rank 0 if any rank's data loading does not continue exactly. Collective."""
        causes = causes_at_recovery(data.get(RANDOM, {}))
        found = allreduce_max(causes, "hora.elastic.loaders")
        for message in itertools.compress(WARNINGS.values(), found) if runtime.rank() == 0 else ():
            warn(message)

    def _warn_of_copies(self, path: os.PathLike[str]) -> None:
        if names := self._contents.per_rank_keys() - {RANDOM}:
            warn(
                f"keep_in: {path} is from release 0.1, which stored only the state of rank 0. All "
                f"ranks load its {', '.join(sorted(names))}, so they may read the same samples",
            )

    def _check_names(self, data: dict[str, Any], path: str) -> None:
        missing, unexpected = self._contents.compare_names(data)
        if not (missing or unexpected):
            return
        message = (
            f"keep_in: {path} does not match the state. Missing in the checkpoint: {missing}. "
            f"Unexpected in the checkpoint: {unexpected}"
        )
        if self._is_strict:
            raise UsageError(f"{message}. Pass strict=False to load the other attributes")
        warn(message)


def _needs_reset(resumed: Resumed) -> bool:
    """Returns whether this rank runs the reset callbacks after it has loaded the commit."""
    statuses = resumed.statuses
    if not resumed.commit.group or any(item.has_reset for item in statuses):
        return False
    is_changed = resumed.commit.size != runtime.size()
    if any(item.is_resetting for item in statuses):
        return resumed.data is not None
    return is_changed  # after a restart, on all ranks, so that their collectives match
