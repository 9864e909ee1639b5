"""A process group that keeps its identity while the ranks of an elastic job change."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, TypeVar

from torch._C._distributed_c10d import HashStore

from hora import _core
from hora.elastic.stages.replay import stages
from hora.errors import ErrorReason, HoraError, PeerFailedError, ShutDownError, UsageError
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.communicator import GroupSpec
from hora.torch.distributed.dist_errors import add_dist_class
from hora.torch.distributed.reconfigurable_group import ReconfigurableProcessGroup

_Result = TypeVar("_Result")


class ElasticProcessGroup(ReconfigurableProcessGroup):
    """A process group that ``hvd.elastic.run`` connects again after a failure.

    A replacement process runs the script's setup code while the other ranks train, so its groups
    start disconnected. A disconnected group skips barriers and rejects all other operations.
    """

    is_in_setup = True  # the script is outside the training function
    supports_reconfigure = False  # the launcher chooses the members, not the script

    def reconfigure(self, *_: Any, **__: Any) -> NoReturn:
        """Raises ``UsageError``."""
        raise UsageError(
            "reconfigure: the launcher chooses the ranks of an elastic job. Create a group with "
            "init_process_group(…, enable_reconfigure=True) to choose them in the script"
        )

    get_reconfigure_handle = reconfigure

    @property
    def spec(self) -> GroupSpec:
        """The current members, or the last ones if the group is disconnected."""
        return self._spec

    def connect(self, spec: GroupSpec, timeout_s: float | None = None) -> None:
        """Blocks until the ranks of ``spec`` have joined. Raises ``HoraError`` on failure."""
        try:
            super().connect(spec, timeout_s)
        except UsageError as error:  # outside an elastic job, a peer's early exit is a misuse
            if error.reason is ErrorReason.PEER_EXITED:
                failure = PeerFailedError(str(error), reason=error.reason, ranks=error.ranks)
                raise add_dist_class(failure) from error
            raise
        _core.disable_containment(self.number)

    def _close(self) -> None:
        """Fails the pending operations on all ranks."""
        with contextlib.suppress(HoraError):  # the engine may have failed already
            self.abort()

    def run_optional(self, collective: Callable[[], _Result]) -> _Result | None:
        """Runs a collective that the setup code can omit, because the state is synchronized later.

        During setup, returns None if the group is disconnected or a rank fails.
        """
        if not self.is_in_setup:
            return collective()
        if self.is_connected:
            try:
                with stages.optional_collectives():
                    return collective()
            except (PeerFailedError, ShutDownError):
                self.disconnect()
        return None

    def barrier(self, opts: Any = None, **named: Any) -> Any:
        """Completes once all ranks have arrived. During setup it blocks, and may be skipped."""
        if not self.is_in_setup:
            return super().barrier(opts, **named)
        start = super().barrier
        self.run_optional(lambda: start(opts, **named).wait())
        return self._done

    def monitored_barrier(self, *args: Any, **kwargs: Any) -> None:
        """Runs a barrier in which rank 0 reports late ranks. During setup it may be skipped."""
        self.run_optional(partial(super().monitored_barrier, *args, **kwargs))

    def _attach_disconnected(self, spec: GroupSpec) -> None:
        super()._attach_disconnected(dataclasses.replace(spec, store=HashStore()))
        self._call = _reject  # every operation starts with this call; _attach replaces it


def elastic_backend_of(group: Any) -> ElasticProcessGroup | None:
    """Returns the object that serves a process group, or None if the group is not elastic."""
    backend = backend_of(group)
    return backend if isinstance(backend, ElasticProcessGroup) else None


def _reject(name: str, *_: Any, **__: Any) -> NoReturn:
    raise UsageError(
        f"{name}: a rank of this elastic job has failed, and the process group is not connected "
        "outside the training function. Move the call into the function that hvd.elastic.run "
        "wraps"
    )
