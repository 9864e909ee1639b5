"""Calls a training function again whenever the ranks have formed another group."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Concatenate, ParamSpec, Protocol, TypeVar, cast

from hora import _core, runtime
from hora.errors import (
    HoraError,
    HostsUpdatedInterrupt,
    InternalError,
    MismatchError,
    PeerFailedError,
    ResourceError,
    ShutDownError,
    UsageError,
)
from hora.membership import detect
from hora.membership.launchers.horarun import NoNextGroupError, ReleasedError
from hora.ops import save_sequence_counters
from hora.process_sets import ProcessSet, add_process_sets, registration_batches

__all__ = ["Recoverable", "run"]

_Rest = ParamSpec("_Rest")
_Result = TypeVar("_Result")
_State = TypeVar("_State", bound="Recoverable")
# Not because of a rank that is gone: it would happen again.
_LASTING = (UsageError, MismatchError, NoNextGroupError)
# As lasting for the rank that has caused them, which ends; the others go on without it.
_OF_ONE_RANK = (ResourceError, InternalError)


class Recoverable(Protocol):
    """What ``run`` asks of a state."""

    def sync(self) -> None:
        """Gives all ranks the same state: that of the newest commit."""

    def restore(self) -> None:
        """Goes back to the last commit."""

    def on_reset(self) -> None:
        """The ranks have formed another group."""


def run(
    func: Callable[Concatenate[_State, _Rest], _Result],
) -> Callable[Concatenate[_State, _Rest], _Result]:
    """Decorates a training function whose first argument is a ``State``.

    Before each call all ranks have the state of the last commit. The function is called again when
    a rank has failed, and when ``state.commit()`` has found that another one waits to join; what it
    returns at last is returned. Whatever does not come from a rank that is gone, it may raise.
    """

    def call(state: _State, *args: _Rest.args, **kwargs: _Rest.kwargs) -> _Result:
        _begin()
        sets = registration_batches()
        detect.session.report_preload_modules()
        save_sequence_counters()
        has_regrouped = False
        while True:
            try:
                if has_regrouped:
                    state.on_reset()
                state.sync()
                return func(state, *args, **kwargs)
            except HostsUpdatedInterrupt:
                pass
            except HoraError as error:
                if _is_lasting(error):
                    raise
                state.restore()
            _regroup(sets)
            has_regrouped = True

    functools.update_wrapper(call, func)
    return cast("Callable[Concatenate[_State, _Rest], _Result]", call)


def _is_lasting(error: HoraError) -> bool:
    if isinstance(error, _OF_ONE_RANK):
        return _core.failed_rank() in (-1, runtime.rank())  # -1: nobody's end is the reason
    return isinstance(error, _LASTING)


def _begin() -> None:
    try:
        runtime.init()
    except ReleasedError:
        sys.exit(0)
    except (PeerFailedError, ShutDownError):  # one of the others failed on its way
        if not detect.is_elastic():
            raise
        _regroup([])


def _regroup(sets: list[list[ProcessSet]]) -> None:
    """Leaves the group and forms a new one with the ranks that are still running.

    A new process registers ``sets`` on its way to the training function, so the others must too.
    """

    def rejoin() -> None:
        runtime.shutdown()
        detect.session.invalidate_rendezvous()
        runtime.init()
        for batch in sets:
            if all(process_set.ranks[-1] < runtime.size() for process_set in batch):
                add_process_sets(batch)

    try:
        runtime.retry_on_peer_failure(rejoin)
    except ReleasedError:
        sys.exit(0)
