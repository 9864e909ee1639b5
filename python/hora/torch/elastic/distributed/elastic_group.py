"""A process group that keeps its identity while the ranks of an elastic job change."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, TypeVar

from torch._C._distributed_c10d import HashStore

from hora import _core
from hora.errors import ErrorReason, HoraError, PeerFailedError, ShutDownError, UsageError
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.nccl_group import NcclProcessGroup

_Result = TypeVar("_Result")
_NO_GROUP = 2**31 - 1  # an ID that no engine group has


class ElasticProcessGroup(NcclProcessGroup):
    """A process group that can be disconnected, and connected again with other ranks.

    A replacement process runs the script's setup code while the other ranks train, so its groups
    start disconnected. A disconnected group skips barriers and rejects all other operations.

    Attributes:
        is_connected: Whether the group has an engine.
        is_in_setup: Whether the training function has not been entered yet.
    """

    is_connected = False
    is_in_setup = True

    def _initialize(self, membership: GroupSpec) -> None:
        self._attach_disconnected(membership)

    def rank(self) -> int:
        """Returns this rank's index in the current group."""
        return self._spec.rank

    def size(self) -> int:
        """Returns the size of the current group."""
        return self._spec.size

    getRank, getSize = rank, size  # for C++

    @property
    def spec(self) -> GroupSpec:
        """The current members, or the last ones if the group is disconnected."""
        return self._spec

    def connect(self, spec: GroupSpec) -> None:
        """Blocks until the ranks of ``spec`` have joined. Raises ``HoraError`` on failure."""
        self.disconnect()
        try:
            self._connect(spec)
        except UsageError as error:  # outside an elastic job, a peer's early exit is a misuse
            if error.reason is ErrorReason.PEER_EXITED:
                raise PeerFailedError(str(error), reason=error.reason, ranks=error.ranks) from error
            raise
        assert self._communicator is not None
        _core.disable_containment(self._communicator.number)
        self.is_connected = True

    def disconnect(self) -> None:
        """Fails the pending operations on all ranks and releases the engine. Idempotent."""
        if self.is_connected:
            self.is_connected = False
            with contextlib.suppress(HoraError):  # the engine may have failed already
                self.abort()
            self._attach_disconnected(self._spec)

    def run_optional(self, collective: Callable[[], _Result]) -> _Result | None:
        """Runs a collective that the setup code can omit, because the state is synchronized later.

        During setup, returns None if the group is disconnected or a rank fails.
        """
        if not self.is_in_setup:
            return collective()
        if self.is_connected:
            try:
                return collective()
            except (PeerFailedError, ShutDownError):
                self.disconnect()
        return None

    def barrier(self, opts: Any = None, **named: Any) -> Any:
        """Completes once all ranks have arrived. During setup it blocks, and may be skipped."""
        if not self.is_in_setup:
            return super().barrier(opts, **named)
        self.run_optional(lambda: NcclProcessGroup.barrier(self, opts, **named).wait())
        return self._done

    def monitored_barrier(self, *args: Any, **kwargs: Any) -> None:
        """Runs a barrier in which rank 0 reports late ranks. During setup it may be skipped."""
        self.run_optional(partial(super().monitored_barrier, *args, **kwargs))

    def _attach_disconnected(self, spec: GroupSpec) -> None:
        self._communicator = None
        self._attach(dataclasses.replace(spec, store=HashStore()), _NO_GROUP)
        self._call = _reject  # every operation starts with this call; _attach replaces it


def _reject(name: str, *_: Any, **__: Any) -> NoReturn:
    raise UsageError(
        f"{name}: a rank of this elastic job has failed, and the process group is not connected "
        "until the training function starts. Move the call into the function that hvd.elastic.run "
        "wraps"
    )
