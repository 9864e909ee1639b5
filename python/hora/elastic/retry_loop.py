"""The retry loop of elastic training, which calls a function again in each new group."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, ClassVar, Concatenate, ParamSpec, Protocol, TypeVar, cast

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.core.interruptions import is_from_other_rank
from hora.core.ops import count_collectives, initial_sequence_counters, save_sequence_counters
from hora.diagnosis.elastic_stalls import elastic_stalls
from hora.elastic.arrival import Setup
from hora.elastic.reset_phase import Event, Phase, ResetPhase
from hora.elastic.stages.replay import Replay, stages
from hora.elastic.stages.signature import signature_of
from hora.elastic.state import BaseState, jax_collectives, wait_for_device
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
from hora.membership.launcher_protocol import (
    KeepRanks,
    Message,
    RanksArrived,
    TrainingFinished,
    TrainingStarted,
)
from hora.membership.launchers.horarun import NoNextGroupError
from hora.membership.root_cause import find_rank_loss, unwrap_error
from hora.process_sets import (
    ProcessSet,
    add_process_sets,
    has_run_collectives,
    registration_batches,
    remove_process_set,
    unregistered,
)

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

    @property
    def has_contexts(self) -> bool:
        """Whether an attempt recovers more than the state."""
        return bool(self._contexts)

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
    to join. It also recognizes a lost rank in the errors of PyTorch, TensorFlow and JAX. Other
    errors propagate. Once rank 0 has returned from ``func`` and exited, the job ends.

    A script may make several such calls. In a new process, a call that the job has finished loads
    its final state and returns its recorded value, without running ``func``.

    Args:
        func: The training function. Its first argument is a ``State``.

    Returns:
        A function with the same signature that returns the result of the last call.
    """

    def call(state: _State, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        _init()
        if detect.is_elastic() and allows_new_root(state):
            detect.session.send_to_launcher(KeepRanks())
        detect.session.report_preload_modules()
        save_sequence_counters()
        with stages.enter(state, signature := signature_of(func, args, kwargs, sys._getframe(1))):
            _report_outermost_call(TrainingStarted())
            result: _Result = _Call(state, signature).run(lambda: func(state, *args, **kwargs))
            _report_outermost_call(TrainingFinished())
            return result

    functools.update_wrapper(call, func)
    return cast("Callable[Concatenate[_State, _Params], _Result]", call)


class _Call:
    """One call of an elastic function, with all its attempts."""

    # A new process registers the process sets of its first call before it meets the other ranks.
    _first_sets: ClassVar[list[list[ProcessSet]]] = []
    _early_sets: ClassVar[list[list[ProcessSet]]] = []  # those before its first collective
    _has_setup_collectives = False  # the script has run a collective before its first call
    _callbacks: ClassVar[ResetPhase] = ResetPhase()  # they stay due after a skipped call

    def __init__(self, state: Recoverable, signature: str) -> None:
        self._state = state
        self._signature = signature
        self._hooks = state if isinstance(state, BaseState) else BaseState()
        self._recorder = self._hooks._stage_recorder
        self._sets = registration_batches()
        self._started_stage: int | None = None  # the state has a commit of this stage
        if not (stages.index or stages.is_nested) or not detect.session.may_replace_ranks():
            _Call._first_sets = self._sets
            _Call._early_sets = registration_batches(before_collectives=True)
            _Call._has_setup_collectives = has_run_collectives()
        elif self._sets == _fitting(_Call._first_sets):  # the group may grow again
            self._sets = _Call._first_sets

    def run(self, function: Callable[[], Any]) -> Any:
        """Returns the result of ``function``, or the recorded one if the job has finished it."""
        first_rank = runtime.rank()
        first_size = runtime.size()
        is_new_group = False
        try:
            while True:
                try:
                    with _unwrapping_rank_loss(), elastic_stalls.retrying():
                        if replay := self._meet_ranks(is_new_group):
                            return self._skip(replay)
                        result = self._attempt(function)
                    break
                except HostsUpdatedInterrupt:
                    pass
                except HoraError as error:
                    if _is_fatal(error):
                        raise
                    if jax := jax_collectives():
                        jax.discard_failed_programs()
                    if self._started_stage is not None:
                        self._state.restore()
                if self._started_stage is None:
                    self._recorder.hold()
                _form_new_group()
                is_new_group = True
                self._callbacks.advance(Event.NEW_GROUP)
                if runtime.size() == first_size and runtime.rank() != first_rank:
                    _warn_of_new_rank(first_rank)
            stages.record(self._recorder, result)
            return result
        except BaseException:
            self._callbacks.advance(Event.ERROR)
            raise
        finally:
            self._hooks._on_exit()

    def _meet_ranks(self, is_new_group: bool) -> Replay | None:
        """Waits until all ranks make this call."""
        elastic_stalls.is_admitting = is_new_group
        replay = self._admit_new_ranks() if is_new_group else stages.catch_up(None)
        elastic_stalls.is_admitting = False
        if detect.is_elastic() and (is_new_group or not stages.is_nested):
            detect.session.send_to_launcher(RanksArrived())
        return replay

    def _admit_new_ranks(self) -> Replay | None:
        """Matches the setup code of new processes. ``diagnosis.call_site`` looks for this name."""
        setup = None
        if attempts.has_contexts:  # a new process runs its setup code alone
            _add_missing(_Call._first_sets)
        else:
            _add_missing(_Call._early_sets)
            setup = Setup(
                self._is_restored, lambda: _add_next(_Call._first_sets), self._reset_first
            )
        replay = stages.catch_up(setup)
        _add_missing(_Call._first_sets)
        return replay

    def _is_restored(self) -> bool:
        """Returns whether no collective of hora remains that should precede the reset callbacks."""
        return not (
            self._hooks._resumes_before_reset
            or stages.has_optional_broadcasts
            or self._sets != _Call._first_sets
            or any(map(unregistered, _fitting(self._sets)))
        )

    def _reset_first(self) -> None:
        """Runs the reset callbacks while new processes may still run their setup code."""
        repeats_setup = _Call._has_setup_collectives or not self._is_restored()
        if not self._hooks._resumes_before_reset:
            self._start_stage()  # so that a further failure undoes the callbacks
        collectives = count_collectives()
        with initial_sequence_counters() if repeats_setup else nullcontext():
            self._hooks._reset_first(self._state.on_reset)
            wait_for_device()
        is_collective = count_collectives() > collectives
        self._callbacks.advance(Event.EARLY_COLLECTIVE_RUN if is_collective else Event.EARLY_RUN)
        _add_missing(_Call._first_sets)

    def _skip(self, replay: Replay) -> Any:
        if replay.is_shared:
            _register(self._sets)
            with attempts.enter(self._state):  # connects the groups for the code after the call
                pass
        self._hooks._is_stale = False
        result = stages.skip(self._recorder, replay)
        # The final state of the call has replaced the effect of the reset callbacks.
        if self._callbacks.phase is Phase.RAN_EARLY_COLLECTIVE and not replay.is_shared:
            stages.is_stale = True  # this rank cannot run their collectives again alone
        self._callbacks.advance(Event.SKIP)
        return result

    def _attempt(self, function: Callable[[], Any]) -> Any:
        """Synchronizes the state and calls the function."""
        _register(self._sets)
        sets = registration_batches()
        with attempts.enter(self._state):
            self._synchronize()
            if stored := self._recorder.stored_result():
                return stored[0]
            try:
                result = function()
                wait_for_device()  # the steps since the last commit can still fail
            except HostsUpdatedInterrupt:
                self._hooks._on_interrupt()
                raise
        if registration_batches() != sets:
            stages.add_obstacle(
                f"call {stages.index + 1} adds or removes process sets. Add them before the first "
                "call"
            )
        return result

    def _start_stage(self) -> None:
        if self._started_stage != stages.index:
            if not stages.is_nested:
                self._hooks._is_stale = stages.is_stale
                self._recorder.enter(stages.index, self._signature)
            self._started_stage = stages.index
            self._hooks._before_sync()

    def _synchronize(self) -> None:
        self._start_stage()
        if self._callbacks.phase is Phase.DUE:
            self._state.on_reset()
        self._state.sync()
        self._callbacks.advance(Event.SYNC)
        stages.is_stale = self._hooks._is_stale = False
        detect.session.on_state_synchronized()


def allows_new_root(state: Recoverable) -> bool:
    """Returns whether rank 0 may be a new process. A script's own sync may broadcast from it."""
    return str(getattr(state.sync, "__module__", "")).startswith("hora.")


def _report_outermost_call(message: Message) -> None:
    if detect.is_elastic() and not stages.is_nested:
        detect.session.send_to_launcher(message)


def _warn_of_new_rank(first_rank: int) -> None:
    warn(
        f"hvd.elastic.run: the job has {runtime.size()} ranks again, but rank {first_rank} is now "
        f"rank {runtime.rank()}, because the hosts have changed or the state has its own sync(). A "
        "sampler that was created with the old rank may read the same shard as another rank. "
        "Create it inside the training function, or use ElasticSampler",
    )


@contextmanager
def _unwrapping_rank_loss() -> Iterator[None]:
    """Raises hora's error for a lost rank in place of an error that quotes or repeats it."""
    try:
        yield
    except Exception as error:
        if is_from_other_rank(error) and detect.is_elastic():  # that rank is about to exit
            raise PeerFailedError(f"another rank has raised {error!r}") from error
        cause = find_rank_loss(error) or unwrap_error(error)
        if cause is not error and isinstance(cause, HoraError) and not _is_fatal(cause):
            raise cause from error
        raise


def _is_fatal(error: HoraError) -> bool:
    if isinstance(error, _RANK_LOCAL_ERRORS):
        return _core.failed_rank() in (-1, runtime.rank())  # -1: no rank has failed
    return isinstance(error, _FATAL_ERRORS)


def _init() -> None:
    try:
        runtime.init()
    except (PeerFailedError, ShutDownError):  # a peer failed during initialization
        if not detect.is_elastic():
            raise
        _form_new_group()


def _form_new_group() -> None:
    """Leaves the group and forms a new one with the ranks that are still running."""

    def rejoin() -> None:
        runtime.shutdown()
        detect.session.invalidate_rendezvous()
        runtime.init()

    position = (runtime.rank(), runtime.size()) if runtime.is_initialized() else None
    runtime.retry_on_peer_failure(rejoin)
    if (jax := jax_collectives()) and position != (runtime.rank(), runtime.size()):
        jax.discard_compiled_programs()


def _register(sets: list[list[ProcessSet]]) -> None:
    """Removes all other sets, and registers those that fit the group. Collective."""
    wanted = [item for batch in sets for item in batch]
    for batch in registration_batches():
        for item in batch:
            if item not in wanted:
                remove_process_set(item)
    _add_missing(sets)


def _add_missing(sets: list[list[ProcessSet]]) -> None:
    """Registers the sets that fit the group, unless they are registered. Collective."""
    for batch in _fitting(sets):
        if missing := unregistered(batch):
            add_process_sets(missing)


def _add_next(sets: list[list[ProcessSet]]) -> bool:
    """Registers the first batch that ``_add_missing`` would. Returns whether there is one."""
    missing = list(filter(unregistered, _fitting(sets)))
    _add_missing(missing[:1])
    return bool(missing)


def _fitting(sets: list[list[ProcessSet]]) -> list[list[ProcessSet]]:
    """Returns the sets whose ranks the group has."""
    batches = ([item for item in batch if item.ranks[-1] < runtime.size()] for batch in sets)
    return list(filter(None, batches))
