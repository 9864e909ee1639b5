"""Finds the commit to resume from, in memory or on disk, and gives each rank its part of it."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from hora import runtime
from hora._internal.script_warnings import warn
from hora.elastic.state import commits_lost_error
from hora.errors import UsageError
from hora.membership import detect
from hora.membership.size_options import size_options
from hora.torch.elastic.distributed.fsdp import Layout
from hora.torch.elastic.resharding import has_encoded_shards, needs_resharding, reshard
from hora.torch.elastic.stages import RESULT, STAGE, Stage, select_stage
from hora.torch.elastic.state.contents import EXTRA, Positions
from hora.torch.elastic.storage.commit_memory import CommitMemory
from hora.torch.elastic.storage.directory_lock import directory_locks, new_job_offset
from hora.torch.elastic.storage.disk_checkpoint import COMMIT, RANKS, CheckpointFile, DiskCheckpoint
from hora.torch.elastic.storage.replication import complete, difference, exchange
from hora.torch.elastic.storage.resume_plan import (
    Commit,
    Plan,
    plan_from_disk,
    plan_from_memory,
    select_commit,
)
from hora.torch.objects import allgather_object, broadcast_plain

REPLICAS = "_replicas"  # in memory: the state differences of the ranks on the previous host
_GROUP_RANDOM_BITS = 30


class Status(NamedTuple):
    """The status that each rank sends to the others before they resume."""

    names: list[str]  # the names of the state's attributes
    is_survivor: bool  # the rank has completed a sync
    is_resetting: bool  # the rank is about to run the reset callbacks
    has_checkpoint: bool
    has_subsets: bool  # an optimizer trains on a subset of the ranks
    is_stale: bool = False  # the state lacks the result of an earlier stage
    stage: Stage = Stage()
    loaded: int = -1  # the state includes the checkpoints up to this number, from earlier stages
    has_reset: bool = False  # the rank has already run the reset callbacks in this group
    has_reset_changes: bool = False  # and they have changed its state


class Resumed(NamedTuple):
    """The result of ``resume``."""

    commit: Commit  # the root's part; its group is 0 if the ranks start from their initial states
    plan: Plan
    root: int  # a rank that receives a saved state
    data: dict[str, Any] | None  # the state for this rank
    path: Path | None  # the checkpoint file that ``data`` comes from
    next_group: int
    statuses: list[Status]
    positions: Positions | None = None  # the data positions, once an exact plan has been loaded
    stage: Stage = Stage()
    result: tuple[Any] | None = None  # the encoded return value, if ``path`` is the end of the call


class _Report(NamedTuple):
    status: Status
    commits: list[Commit]
    follows_commits: bool  # the job committed before this process started
    job: int  # the offset of the directory locks, or 0
    random: int


def resume(
    memory: CommitMemory,
    checkpoint: DiskCheckpoint | None,
    status: Status,
    depth: int,
    layouts: list[Layout],
) -> Resumed:
    """Agrees on a commit and transfers the ranks' states. Collective.

    This rank offers its last ``depth`` commits. ``layouts`` are those of its sharded parameters.

    Raises ``UsageError`` on all ranks if the job has progress that it cannot resume from.
    """
    reports = _gather_reports([item for item in memory.commits() if item.size][:depth], status)
    statuses = [report.status for report in reports]
    has_survivor = any(item.is_survivor for item in statuses)
    parts = select_commit([report.commits for report in reports], has_survivor=has_survivor)
    plan = plan_from_memory(parts, by_number=any(item.has_subsets for item in statuses))
    current = [rank for rank, item in enumerate(statuses) if not item.is_stale]
    commit = next(filter(None, [*(parts[rank] for rank in current), *parts]), Commit())
    stage = Stage(max(item.stage.returns for item in statuses), statuses[0].stage.signature)
    groups = [item.group for report in reports for item in report.commits]
    found = None
    if any(item.has_checkpoint for item in statuses):
        directory_locks.job = next((item.job for item in reports if item.job), reports[0].random)
        if not commit.group:
            after: int | None = max(item.loaded for item in statuses)
        elif any(part and item.is_survivor for part, item in zip(parts, statuses, strict=True)):
            after = None
        else:  # a checkpoint of the same commit has the states that the memory lacks
            after = commit.number - (not plan.is_exact)
        found = _find_checkpoint(checkpoint, after)
        found = found and select_stage(found, stage, partial(_find_checkpoint, checkpoint, None))
    is_new = not (has_survivor or all(item.follows_commits for item in reports))
    data = result = None
    if found is not None and RESULT in found.base:
        result = (found.base[RESULT],)
    elif found is not None:
        stored = Stage(*found.base.get(STAGE, ()))
        stage = stage._replace(returns=max(stage.returns, stored.returns))
    if found is not None and (result is None or EXTRA in found.base):
        commit, plan, data = _distribute_checkpoint(found, layouts)
        result = result and ((data or {}).pop(RESULT, result[0]),)
    elif found is None and not commit.group and not (is_new and current):
        raise commits_lost_error()
    else:
        data = _read_memory(memory, parts, plan)
    ranks = [rank for rank, state in enumerate(plan.assigned) if state is not None] or [0]
    # A survivor's reset callbacks know the previous size.
    root = next((rank for rank in ranks if statuses[rank].is_survivor), ranks[0])
    # The random bits distinguish the commits of groups that did not know of each other.
    count = 1 + (max(commit.group, *groups, 0) >> _GROUP_RANDOM_BITS)
    next_group = (count << _GROUP_RANDOM_BITS) + reports[0].random - 1
    root = root if commit.group else min(current, default=0)  # supplies the initial state
    path = found.path if found and commit.group else None
    return Resumed(commit, plan, root, data, path, next_group, statuses, None, stage, result)


def _gather_reports(commits: list[Commit], status: Status) -> list[_Report]:
    follows = detect.session.follows_commits()
    own = _Report(status, commits, follows, directory_locks.job, new_job_offset())
    gathered = allgather_object(own, "hora.elastic.reports", allow_pickle=False)
    reports = []
    for rank, (fields, held, *rest) in enumerate(gathered):
        other = Status(*fields)
        other = other._replace(stage=Stage(*other.stage))
        reports.append(_Report(other, [Commit(*commit) for commit in held], *rest))
        if names := set(reports[0].status.names) ^ set(other.names):
            raise UsageError(
                f"the states of rank 0 and rank {rank} differ: only one of them has "
                f"{', '.join(sorted(names))}"
            )
    return reports


def _read_memory(
    memory: CommitMemory, parts: list[Commit | None], plan: Plan
) -> dict[str, Any] | None:
    """Returns the state that the plan assigns to this rank. Collective."""
    own = None
    stored = {}
    if part := parts[runtime.rank()]:
        memory.return_to(part)
        own = memory.load(part)
        assert own is not None  # no rank writes shared memory between two groups
        stored = own.pop(REPLICAS, {})
    if not plan.moves:
        return own if plan.assigned[runtime.rank()] is not None else None
    root = next(rank for rank, item in enumerate(parts) if item)
    own_difference = difference(own, root)
    if part:
        stored[part.rank] = own_difference
    # A rank without its own state needs the root's state to rebuild one from a difference.
    if any(parts[destination] is None for _, _, destination in plan.moves):
        base = broadcast_plain(lambda: own, root, "the state", "hora.elastic.base")
        own = own or base
    return _distribute(plan, stored, own)


def _distribute(plan: Plan, stored: dict[int, Any], base: Any) -> dict[str, Any] | None:
    """Sends stored differences to their new owners and rebuilds this rank's state. Collective."""
    rank = runtime.rank()
    received = exchange({to: stored[state] for state, source, to in plan.moves if source == rank})
    state = plan.assigned[rank]
    if state is None:
        return None
    source = plan.holders[state]
    data: dict[str, Any] = complete(stored[state] if source == rank else received[source], base)
    return data


def _find_checkpoint(
    checkpoint: DiskCheckpoint | None, after: int | None, stage: int | None = None
) -> CheckpointFile | None:
    """Locks the directory and reads the newest checkpoint above ``after``. Collective.

    With ``stage``, reads the end of that stage instead. Hosts may have separate file systems, so
    each looks for the file.
    """
    data: dict[str, Any] = {}
    number = -1
    error = ""
    damaged = []
    path = ""
    try:
        if checkpoint is not None:
            directory_locks.acquire(checkpoint.directory)
            if stage is not None and runtime.local_rank() == 0:
                data = checkpoint.read_stage(stage) or {}
                path = str(checkpoint.stage_path(stage))
                number = data[COMMIT][2] if data else -1
            elif after is not None and runtime.local_rank() == 0:
                number, data = checkpoint.newest(after) or (-1, {})
                damaged = list(map(str, checkpoint.damaged))
                path = str(checkpoint.path(number))
    except UsageError as failure:
        error = str(failure)
    except OSError as failure:
        error = (
            f"keep_in: rank {runtime.rank()} cannot read a checkpoint: {failure}. Make it "
            "readable, or move it away to resume from an older one"
        )
    own = number, path, error, damaged
    gathered = allgather_object(own, "hora.elastic.checkpoints", allow_pickle=False)
    numbers, paths, errors, all_damaged = zip(*gathered, strict=True)
    if any(errors):
        raise UsageError(next(filter(None, errors)))
    if max(numbers) < 0:
        if after == -1 and (damaged := next(filter(None, all_damaged), [])):
            raise UsageError(
                f"keep_in: all checkpoints are damaged: {', '.join(damaged)}. Restore one from a "
                "backup, or use an empty directory to start over"
            )
        return None
    reader = numbers.index(max(numbers))
    others = data.pop(RANKS, {})
    base = broadcast_plain(lambda: data, reader, "the checkpoint", "hora.elastic.base")
    return CheckpointFile(Path(paths[reader]), max(numbers), reader, base, others)


def _distribute_checkpoint(
    file: CheckpointFile, layouts: list[Layout]
) -> tuple[Commit, Plan, dict[str, Any] | None]:
    """Returns the commit of a checkpoint, its plan and this rank's part. Collective."""
    base = file.base
    reader = file.reader
    size = runtime.size()
    if COMMIT not in base:  # release 0.1 stored only the state of rank 0
        base.pop("_group", None)
        commit = Commit(group=1, serial=file.number, number=file.number, size=size)
        return commit, plan_from_disk(reader, size, size), base
    commit = Commit(*base.pop(COMMIT))
    plan = plan_from_disk(reader, commit.size, size)
    if not (has_encoded_shards(base) and _must_reshard(base, commit, layouts)):
        return commit, plan, _distribute(plan, {0: base, **file.others}, base)
    states: dict[int, Any] = {}

    def reshard_states() -> None:
        others = {rank: complete(part, base) for rank, part in file.others.items()}
        states.update(reshard({0: base, **others}, layouts, size))

    broadcast_plain(reshard_states, reader, "the checkpoint", "hora.elastic.resharded")
    return commit, plan._replace(is_resharded=True), exchange(states)[reader]


def _must_reshard(base: dict[str, Any], commit: Commit, layouts: list[Layout]) -> bool:
    """Returns whether the size or a device mesh has changed. Collective."""
    is_changed = commit.size != runtime.size() or needs_resharding(base, layouts)
    # Only rank 0 has the meshes of ``base``, if the ranks use different ones.
    return bool(broadcast_plain(lambda: is_changed, 0, "a flag", "hora.elastic.meshes"))


def warn_of_lost_states(resumed: Resumed, *, is_rank_local: bool) -> None:
    """Warns on rank 0 if a rank's state is missing, unless a plain resize explains that."""
    lost = sorted(set(range(resumed.commit.size)) - set(resumed.plan.assigned))
    is_relevant = is_rank_local or resumed.commit.size == runtime.size()
    if lost and is_relevant and resumed.commit.group and runtime.rank() == 0:
        warn(
            f"resuming from commit {resumed.commit.number} without the rank-local state (random "
            f"numbers, buffers, local parameters, residuals) of ranks {lost}, so the result will "
            f"differ from an uninterrupted run. To prevent this, set {size_options().minimum} to "
            "the full size and use keep_on_another_host()",
        )
