"""The retry loop of elastic training, which calls a function again in each new group."""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast

from hora import _core, runtime
from hora.core.ops import save_sequence_counters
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
from hora.frameworks.elastic_state import BaseState
from hora.membership import detect
from hora.membership.launcher_protocol import KeepRanks
from hora.membership.launchers.horarun import NoNextGroupError, ReleasedError
from hora.process_sets import ProcessSet, add_process_sets, registration_batches

__all__ = ["Recoverable", "run"]

_Params = ParamSpec("_Params")
_Result = TypeVar("_Result")
_State = TypeVar("_State", bound="Recoverable")
# These errors are not caused by a lost rank, so a retry would raise them again.
_FATAL_ERRORS = (UsageError, MismatchError, NoNextGroupError)
# These are fatal only for the rank that caused them; the other ranks continue without it.
_RANK_LOCAL_ERRORS = (ResourceError, InternalError)


class Recoverable(Protocol):
    """The methods that ``run`` requires of a state."""

    def sync(self) -> None:
        """Loads the newest commit on all ranks."""

    def restore(self) -> None:
        """Restores the last commit."""

    def on_reset(self) -> None:
        """Adapts the state after a new group has formed."""


class Attempts:
    """The contexts that enclose each attempt: one synchronization and one call of the function.

    They recover what a state does not hold, such as the process groups of ``torch.distributed``. A
    context may replace an exception with the ``HoraError`` that caused it.
    """

    def __init__(self) -> None:
        self._contexts: list[Callable[[Any], AbstractContextManager[None]]] = []
        self._current: tuple[ExitStack, Recoverable] | None = None

    def add_context(self, context: Callable[[Any], AbstractContextManager[None]]) -> None:
        """Enters ``context(state)`` in each attempt, starting with the one in progress, if any."""
        self._contexts.append(context)
        if self._current is not None:
            stack, state = self._current
            stack.enter_context(context(state))

    @contextmanager
    def enter(self, state: Recoverable) -> Iterator[None]:
        """Runs the enclosed block as an attempt."""
        with ExitStack() as stack:
            for context in self._contexts:
                stack.enter_context(context(state))
            outer, self._current = self._current, (stack, state)
            try:
                yield
            finally:
                self._current = outer


attempts = Attempts()


def run(
    func: Callable[Concatenate[_State, _Params], _Result],
) -> Callable[Concatenate[_State, _Params], _Result]:
    """Makes a training function fault tolerant.

    The wrapper synchronizes the state to the last commit and calls ``func``. It forms a new group
    and calls ``func`` again when a rank fails, or when ``state.commit()`` finds a process waiting
    to join. Errors that are not caused by a lost rank propagate.

    Args:
        func: The training function. Its first argument is a ``State``.

    Returns:
        A function with the same signature that returns the result of the last call.
    """

    def call(state: _State, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        _init()
        if detect.is_elastic() and allows_new_root(state):
            detect.session.send_to_launcher(KeepRanks())
        first_rank, first_size = runtime.rank(), runtime.size()
        sets = registration_batches()
        detect.session.report_preload_modules()
        save_sequence_counters()
        is_new_group = False
        with ExitStack() as stack:
            if isinstance(state, BaseState):
                stack.callback(state._on_exit)
            while True:
                try:
                    with attempts.enter(state), _synchronized(state, is_new_group):
                        return func(state, *args, **kwargs)
                except HostsUpdatedInterrupt:
                    pass
                except HoraError as error:
                    if _is_fatal(error):
                        raise
                    state.restore()
                _form_new_group(sets)
                is_new_group = True
                if runtime.size() == first_size and runtime.rank() != first_rank:
                    _warn_of_new_rank(first_rank)

    functools.update_wrapper(call, func)
    return cast("Callable[Concatenate[_State, _Params], _Result]", call)


def allows_new_root(state: Recoverable) -> bool:
    """Returns whether rank 0 may be a new process. A script's own sync may broadcast from it."""
    return str(getattr(state.sync, "__module__", "")).startswith("hora.")


def _warn_of_new_rank(first_rank: int) -> None:
    warnings.warn(
        f"hvd.elastic.run: the job has {runtime.size()} ranks again, but rank {first_rank} is now "
        f"rank {runtime.rank()}, because the hosts have changed or the state has its own sync(). A "
        "sampler that was created with the old rank may read the same shard as another rank. "
        "Create it inside the training function, or use ElasticSampler",
        stacklevel=3,
    )


@contextmanager
def _synchronized(state: Recoverable, is_new_group: bool) -> Iterator[None]:
    """Synchronizes the state, and notifies it if the enclosed block is interrupted."""
    if is_new_group:
        state.on_reset()
    elif isinstance(state, BaseState):
        state._before_sync()
    state.sync()
    detect.session.on_state_synchronized()
    try:
        yield
    except HostsUpdatedInterrupt:
        if isinstance(state, BaseState):
            state._on_interrupt()
        raise


def _is_fatal(error: HoraError) -> bool:
    if isinstance(error, _RANK_LOCAL_ERRORS):
        return _core.failed_rank() in (-1, runtime.rank())  # -1: no rank has failed
    return isinstance(error, _FATAL_ERRORS)


def _init() -> None:
    try:
        runtime.init()
    except ReleasedError:
        sys.exit(0)
    except (PeerFailedError, ShutDownError):  # a peer failed during initialization
        if not detect.is_elastic():
            raise
        _form_new_group([])


def _form_new_group(sets: list[list[ProcessSet]]) -> None:
    """Leaves the group and forms a new one with the ranks that are still running.

    Registers ``sets`` again, to match the calls that a new process makes before it starts training.
    """

    def rejoin() -> None:
        runtime.shutdown()
        detect.session.invalidate_rendezvous()
        runtime.init()
        for batch in sets:
            if possible := [item for item in batch if item.ranks[-1] < runtime.size()]:
                add_process_sets(possible)

    try:
        runtime.retry_on_peer_failure(rejoin)
    except ReleasedError:
        sys.exit(0)
