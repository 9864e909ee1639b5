"""The framework-independent base classes of elastic states."""

from __future__ import annotations

import copy
import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.core.pending_checks import run_pending_checks
from hora.elastic import references
from hora.elastic.stages.recorder import StageRecorder
from hora.errors import DivergenceWarning, HostsUpdatedInterrupt, UsageError
from hora.frameworks import objects
from hora.frameworks.replica_check import describe_hyperparameters
from hora.membership import detect
from hora.process_sets import global_process_set


def commits_lost_error() -> UsageError:
    """Returns the error for a job that would have to start over."""
    return UsageError(
        "cannot resume: the job has made commits, but all ranks and hosts that held them were "
        "lost. Use a TorchState with keep_in() to resume from disk"
    )


def wait_for_device() -> None:
    """Blocks until the GPU has finished the operations that have returned. Raises if they failed.

    An abort releases the streams, so a copy from the GPU succeeds even after an aborted allreduce.
    """
    if _core.is_initialized() and _core.chosen_device() is not None:
        _core.wait_for_device()
    _wait_for_jax()


def jax_collectives() -> Any:
    """Returns ``hora.frameworks.jax_collectives``, or None if the script has not used it."""
    return sys.modules.get("hora.frameworks.jax_collectives")


def _wait_for_jax() -> None:
    """JAX returns arrays before it has computed them, and a failed collective invalidates them."""
    if jax := jax_collectives():
        jax.wait_for_programs()


class BaseState:
    """Counts commits, runs the reset callbacks and admits waiting ranks."""

    _has_diverged = False  # whether DivergenceWarning was issued in this group
    _resumes_before_reset = False  # on_reset first loads a commit, which takes collectives
    _is_stale = False  # the state lacks the result of an earlier stage until it is synchronized

    def __init__(self, bcast_object: Any = None, get_rank: Any = None) -> None:
        self._commits = 0
        self._reset_callbacks: list[Callable[[], Any]] = []

    def register_reset_callbacks(self, callbacks: Sequence[Callable[[], Any]]) -> None:
        """Registers functions to call after a new group has formed, before ``sync``.

        Use them to update values that depend on ``hvd.size()``, such as the learning rate, and to
        repeat the collectives that a new rank runs before the training function. A ``TorchState``
        also calls them when it resumes with another number of ranks after a restart.
        """
        self._reset_callbacks.extend(callbacks)

    def on_reset(self) -> None:
        """Calls ``reset`` and the reset callbacks. ``run`` calls it after a new group forms."""
        self._has_diverged = False
        self.reset()
        for callback in self._reset_callbacks:
            callback()

    def reset(self) -> None:
        """Lets a subclass adapt to a new group before the state is synchronized."""

    def commit(self) -> None:
        """Saves the state in memory as the point to resume from, and admits waiting ranks.

        All ranks must call it after the same steps.

        Raises:
            HostsUpdatedInterrupt: A process is waiting to join. ``run`` handles this exception.
        """
        wait_for_device()
        run_pending_checks()
        self._commits += 1
        self.save()
        detect.session.report_commit()
        self.check_host_updates()

    def check_host_updates(self) -> None:
        """Raises ``HostsUpdatedInterrupt`` on all ranks when another process waits to join."""
        if not detect.is_elastic():
            return
        digest = self._digest()
        flags = [detect.session.has_waiting_workers(), digest, -digest]
        is_awaited, high, low = objects.allreduce_max(flags, "hora.elastic.awaited")
        if high != -low and not self._has_diverged:
            self._has_diverged = True
            self._warn_of_divergence(digest)
        if is_awaited:
            _wait_for_jax()
            raise HostsUpdatedInterrupt

    def newest_rank(self) -> int:
        """Returns the lowest rank with the most commits; some ranks may lack the last commit.

        Raises:
            UsageError: The job has made commits, but all processes that held them have died.
        """
        own = [-1 if self._is_stale else self._commits, detect.session.follows_commits()]
        gathered = objects.allgather_object(own, "hora.elastic.commits", allow_pickle=False)
        commits, follows = zip(*gathered, strict=True)
        if max(commits) < 0 or (all(follows) and not any(commits)):
            raise commits_lost_error()
        self._commits = max(commits)
        return commits.index(self._commits)

    def save(self) -> None:
        """Saves a copy of the state in memory."""
        raise NotImplementedError

    def restore(self) -> None:
        """Restores the last saved state."""
        raise NotImplementedError

    def sync(self) -> None:
        """Makes the state identical on all ranks and saves it. Collective."""
        raise NotImplementedError

    def _before_sync(self) -> None:
        """Runs on a new process where the surviving ranks run ``on_reset``."""

    def _reset_first(self, on_reset: Callable[[], None]) -> None:
        """Calls ``on_reset`` in a new group, without a collective of hora's own."""
        on_reset()

    def _on_interrupt(self) -> None:
        """Runs after ``HostsUpdatedInterrupt``, before the rank leaves its group."""

    def _on_exit(self) -> None:
        """Runs when ``run`` returns or raises."""

    @property
    def _stage_recorder(self) -> StageRecorder:
        return StageRecorder(self)

    def _references(self) -> dict[str, Any]:
        """Returns the objects that the state restores in place. Other values only refer to them."""
        return {}

    def _digest(self) -> int:
        """Returns a checksum of the committed data that must be identical on all ranks."""
        return 0

    def _hyperparameters(self) -> dict[str, Any]:
        """Returns the optimizers' options, as ``describe_hyperparameters`` takes them."""
        return {}

    def _warn_of_divergence(self, digest: int) -> None:
        """Warns about the ranks whose digest differs from the most common one. Collective."""
        digests = objects.allgather_object(digest, "hora.elastic.digests", allow_pickle=False)
        majority = max(digests, key=digests.count)
        diverged = [f"rank {rank}" for rank, item in enumerate(digests) if item != majority]
        maximum = functools.partial(objects.allreduce_max, name="hora.elastic.hyperparameters")
        advice = describe_hyperparameters(self._hyperparameters(), global_process_set, maximum) or (
            "Does the script change them on some ranks only? Do hosts have different processors or "
            "versions of PyTorch? state.sync() makes them equal again"
        )
        warn(
            f"since commit {self._commits}, the parameters of {', '.join(diverged)} differ from "
            f"those of rank {digests.index(majority)}. {advice}",
            DivergenceWarning,
        )


class BaseObjectState(BaseState):
    """Saves, restores and broadcasts the attributes that are given as keyword arguments."""

    _broadcast_object = staticmethod(objects.broadcast_object)  # PyTorch adds its tensors

    def __init__(self, bcast_object: Any = None, get_rank: Any = None, **kwargs: Any) -> None:
        super().__init__(bcast_object, get_rank)
        self._names = list(kwargs)
        self._set_values(kwargs)
        self._saved = self._copy(kwargs)
        self._saved_commits = 0

    def save(self) -> None:
        """Saves a deep copy of the attributes."""
        self._saved = self._copy(self._values())
        self._saved_commits = self._commits

    def restore(self) -> None:
        """Restores the attributes to their saved values."""
        self._commits = self._saved_commits  # an interrupted sync may have changed it
        self._set_values(self._copy(self._saved))

    def sync(self) -> None:
        """Broadcasts the attributes of the rank with the most commits and saves them."""
        self._broadcast_from(self.newest_rank())
        self.save()

    def _before_sync(self) -> None:
        self.save()  # a failed sync must not undo values that the script loaded after construction

    def _broadcast_from(self, root: int) -> None:
        if not self._names:
            return
        name = "hora.elastic.objects"
        is_root = runtime.rank() == root
        if (shared := self._references()) and objects.may_pickle(None):
            content = objects.broadcast_bytes(
                lambda: references.dump_sharing(self._values(), shared), root, name
            )
            received = {} if is_root else references.load_sharing(content, shared)
        else:
            received = self._broadcast_object(self._values(), root, name)
        if not is_root:
            self._set_values(received)

    @property
    def _stage_recorder(self) -> StageRecorder:
        return _ObjectRecorder(self)

    def _final_arrays(self) -> Any:
        """Returns copies of what a subclass restores in place."""
        return None

    def _load_final_arrays(self, arrays: Any, *, is_own: bool) -> None:
        """Loads this rank's or another's result of ``_final_arrays``."""

    def _values(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._names}

    def _set_values(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            setattr(self, name, value)

    def _copy(self, values: dict[str, Any]) -> dict[str, Any]:
        return copy.deepcopy(values, {id(item): item for item in self._references().values()})


class _ObjectRecorder(StageRecorder):
    """Also keeps the final attributes of a ``BaseObjectState``."""

    def dump_state(self, limit: int) -> bytes | memoryview | None:
        state: BaseObjectState = self._state
        if not state.save.__module__.startswith("hora."):
            return super().dump_state(limit)
        final = [state._commits, state._values(), state._final_arrays()]
        shared = state._references()
        fits = references.array_bytes(final, shared.values()) <= limit
        return references.dump_sharing(final, shared) if fits else None

    def load_state(self, content: bytes, *, is_own: bool) -> bool:
        state: BaseObjectState = self._state
        state._commits, values, arrays = references.load_sharing(content, state._references())
        state._set_values(values)
        state._load_final_arrays(arrays, is_own=is_own)
        state.save()
        return True
