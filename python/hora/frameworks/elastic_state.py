"""The framework-independent base classes of elastic states.

A framework subclasses them and implements three collectives: ``_allreduce_max``,
``_allgather_object`` and ``_broadcast_object``.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Sequence
from typing import Any

from hora import runtime
from hora.errors import DivergenceWarning, HostsUpdatedInterrupt, UsageError
from hora.membership import detect

__all__ = ["BaseObjectState", "BaseState", "commits_lost_error"]


def commits_lost_error() -> UsageError:
    """Returns the error for a job that would have to start over."""
    return UsageError(
        "cannot resume: the job has made commits, but all ranks and hosts that held them were "
        "lost. Use a TorchState with keep_in() to resume from disk"
    )


class BaseState:
    """Counts commits, runs the reset callbacks and admits waiting ranks."""

    _has_diverged = False  # whether DivergenceWarning was issued in this group

    def __init__(self, bcast_object: Any = None, get_rank: Any = None) -> None:
        del bcast_object, get_rank
        self._commits = 0
        self._reset_callbacks: list[Callable[[], Any]] = []

    def register_reset_callbacks(self, callbacks: Sequence[Callable[[], Any]]) -> None:
        """Registers functions to call after a new group has formed, before ``sync``.

        A ``TorchState`` also calls them when it resumes with another number of ranks after a
        restart. Use them to update values that depend on ``hvd.size()``, such as the learning rate.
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
        is_awaited, high, low = self._allreduce_max(flags, "hora.elastic.awaited")
        if high != -low and not self._has_diverged:
            self._has_diverged = True
            self._warn_of_divergence(digest)
        if is_awaited:
            raise HostsUpdatedInterrupt

    def newest_rank(self) -> int:
        """Returns the lowest rank with the most commits; some ranks may lack the last commit.

        Raises:
            UsageError: The job has made commits, but all processes that held them have died.
        """
        own = [self._commits, detect.session.follows_commits()]
        commits, follows = zip(*self._allgather_object(own, "hora.elastic.commits"), strict=True)
        if all(follows) and not any(commits):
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

    def _on_interrupt(self) -> None:
        """Runs after ``HostsUpdatedInterrupt``, before the rank leaves its group."""

    def _on_exit(self) -> None:
        """Runs when ``run`` returns or raises."""

    def _digest(self) -> int:
        """Returns a checksum of the committed data that must be identical on all ranks."""
        return 0

    def _warn_of_divergence(self, digest: int) -> None:
        """Warns about the ranks whose digest differs from the most common one. Collective."""
        digests = self._allgather_object(digest, "hora.elastic.digests")
        majority = max(digests, key=digests.count)
        diverged = [f"rank {rank}" for rank, item in enumerate(digests) if item != majority]
        warnings.warn(
            f"since commit {self._commits}, the parameters of {', '.join(diverged)} differ from "
            f"those of rank {digests.index(majority)}. Does the script change them on some ranks "
            "only? Do hosts have different processors or versions of PyTorch? state.sync() makes "
            "them equal again",
            DivergenceWarning,
            stacklevel=5,
        )

    def _allreduce_max(self, values: Sequence[int], name: str) -> list[int]:
        """Returns the elementwise maximum of 64-bit integers over all ranks."""
        raise NotImplementedError

    def _allgather_object(self, value: Any, name: str) -> list[Any]:
        """Returns the values of all ranks, which are numbers, strings or lists of them."""
        raise NotImplementedError

    def _broadcast_object(self, value: Any, root: int, name: str) -> Any:
        """Returns the root's picklable value on all ranks."""
        raise NotImplementedError


class BaseObjectState(BaseState):
    """Saves, restores and broadcasts the attributes that are given as keyword arguments."""

    def __init__(self, bcast_object: Any = None, get_rank: Any = None, **kwargs: Any) -> None:
        super().__init__(bcast_object, get_rank)
        self._names = list(kwargs)
        for name, value in kwargs.items():
            setattr(self, name, value)
        self._saved = copy.deepcopy(kwargs)
        self._saved_commits = 0

    def save(self) -> None:
        """Saves a deep copy of the attributes."""
        self._saved = copy.deepcopy({name: getattr(self, name) for name in self._names})
        self._saved_commits = self._commits

    def restore(self) -> None:
        """Restores the attributes to their saved values."""
        self._commits = self._saved_commits  # an interrupted sync may have changed it
        for name, value in copy.deepcopy(self._saved).items():
            setattr(self, name, value)

    def sync(self) -> None:
        """Broadcasts the attributes of the rank with the most commits and saves them."""
        self._broadcast_from(self.newest_rank())
        self.save()

    def _before_sync(self) -> None:
        self.save()  # a failed sync must not undo values that the script loaded after construction

    def _broadcast_from(self, root: int) -> None:
        if not self._names:
            return
        local = {name: getattr(self, name) for name in self._names}
        received = self._broadcast_object(local, root, "hora.elastic.objects")
        if runtime.rank() != root:
            for name, value in received.items():
                setattr(self, name, value)
