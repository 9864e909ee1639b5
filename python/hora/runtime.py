"""The life of this process in its group: ``init``, ``shutdown`` and who it is in between."""

from __future__ import annotations

import os
import sys
import threading
import warnings
from collections.abc import Iterable
from typing import Any, Literal

from hora.config.env_vars import unknown_variable_warnings, first_invalid_variable, normalize_env
from hora.config.parsers import marks_cycles, timeline_path
from hora.errors import (
    ErrorReason,
    HoraError,
    PeerFailedError,
    ShutDownError,
    UsageError,
    WaitTimeoutError,
    why_no_core,
)
from hora.membership import detect as bootstrap
from hora.membership.launchers.horarun import NoNextGroupError
from hora.ops import forget_names, reset_sequence_counters

try:
    from hora import _core
except ImportError as error:
    raise ImportError(why_no_core(error)) from error

# Only now, as they would fail with a worse message.
from hora.exit_hooks import watch_exit
from hora.process_sets import (
    ProcessSet,
    add_process_sets,
    unregister_all_process_sets,
    unregistered,
)
from hora.worker_topology import clear_topology, has_topology, is_worker, current_topology, publish_topology

__all__ = [
    "cross_rank",
    "cross_size",
    "init",
    "is_initialized",
    "local_rank",
    "local_size",
    "rank",
    "shutdown",
    "size",
]

_START_TIMEOUT = "HORA_START_TIMEOUT_SECONDS"

_lock = threading.RLock()  # a signal handler may call shutdown() while init() waits
_numbers: tuple[int, ...] = ()  # of this rank in the last group


def init(
    comm: Iterable[int] | Any = None,
    process_sets: Iterable[ProcessSet] | Literal["dynamic"] | None = None,
) -> None:
    """Joins the group of ranks that the launcher started; blocks until all of them are here.

    Started without a launcher, the group is this process alone. In a worker that a rank has started
    with ``multiprocessing``, such as a data loader's, it does nothing. When already initialised, it
    only adds those ``process_sets`` that are not registered. A failure (``HoraError``: ranks
    missing, a bad variable, ranks that disagree, …) leaves the process as before, and ``init`` may
    be tried again. Waits at most ``HORA_START_TIMEOUT_SECONDS`` (default 30).

    Args:
        comm: None, or all ranks (also as an mpi4py communicator). For some of them, make a process
            set.
        process_sets: sets to register at once, the same on all ranks. ``"dynamic"`` is Horovod's
            word for allowing ``add_process_set`` later, which is always allowed here.
    """
    sets = [] if process_sets is None or process_sets == "dynamic" else list(process_sets)
    if is_worker():
        return
    with _lock:
        is_new = not _core.is_initialized()
        if is_new:
            _join_whoever_is_left(comm)
        try:
            has_marks = marks_cycles(os.environ)
            trace = timeline_path(os.environ, _core.topology().rank) if is_new else None
            if trace is not None:
                _core.start_timeline(str(trace), has_marks)
            if new_sets := unregistered(sets):
                add_process_sets(new_sets)
        except BaseException:
            if is_new:
                _leave_group()
            raise


def _join_whoever_is_left(comm: Iterable[int] | Any) -> None:
    """The first ``init`` of an elastic script comes before anything that would call it again."""
    while True:
        try:
            return _join(comm)
        except (PeerFailedError, ShutDownError) as error:
            if _numbers or not bootstrap.is_elastic() or isinstance(error, NoNextGroupError):
                raise


def _join(comm: Iterable[int] | Any) -> None:
    normalize_env(os.environ)
    if problem := first_invalid_variable(os.environ):
        bootstrap.cannot_join(problem)
        raise UsageError(problem)
    place = bootstrap.detect(os.environ, timeout=float(os.environ.get(_START_TIMEOUT, "30")))
    _check_comm(comm, place.size)
    if place.store and (problem := _core.settings_problem()):
        bootstrap.cannot_join(problem, place)  # init raises it
    numbers = place.numbers
    try:
        _core.init(_core.Topology(*numbers), *place.meeting, check=bootstrap.refuse_broken_group)
    except HoraError as error:
        bootstrap.have_left()
        if isinstance(error, PeerFailedError) and (problem := bootstrap.problem_of_another()):
            raise UsageError(problem, reason=ErrorReason.PEER_INIT_FAILED) from error
        if _is_without_a_rank(error, place.generation):
            raise PeerFailedError(str(error), reason=error.reason, ranks=error.ranks) from error
        raise
    publish_topology(numbers)
    bootstrap.have_met()
    if place.rank == 0 and os.environ.get("HORA_LAUNCHER") != "horarun":  # which has said it
        for remark in unknown_variable_warnings(os.environ):
            warnings.warn(remark, stacklevel=4)
    forget_names()
    _forget_graphs_of_others(numbers)
    watch_exit()


def _is_without_a_rank(error: HoraError, generation: int) -> bool:
    """Whether one of the others has ended, or does not come to a group that forms anew."""
    if error.reason is ErrorReason.PEER_INIT_FAILED and bootstrap.is_elastic():
        return True
    if isinstance(error, UsageError):
        return error.reason is ErrorReason.PEER_EXITED
    if not isinstance(error, WaitTimeoutError) or generation == 1 or not bootstrap.is_elastic():
        return False
    if error.unreachable_rank is not None:  # the next group is without one of the two
        bootstrap.cannot_reach(error.unreachable_rank)
    return True


def _forget_graphs_of_others(numbers: tuple[int, ...]) -> None:
    """Drops what torch.compile made in a group where this rank had other numbers."""
    global _numbers  # noqa: PLW0603
    if _numbers not in ((), numbers) and "torch._dynamo" in sys.modules:
        sys.modules["torch._dynamo"].reset()
    _numbers = numbers


def _check_comm(comm: Iterable[int] | Any, size: int) -> None:
    if comm is None:
        return
    if hasattr(comm, "Get_size"):  # an mpi4py communicator
        if comm.Get_size() == size:
            return
        given = f"a communicator of {comm.Get_size()} ranks"
    else:
        ranks = sorted(comm)
        if ranks in ([], list(range(size))):
            return
        given = str(ranks)
    raise UsageError(
        f"comm is {given}, but the group is always made of all {size} ranks that were started: "
        "start fewer, or call init() and make a process set with hvd.add_process_set(ranks)"
    )


def _leave_group() -> None:
    clear_topology()
    if _core.is_initialized():
        reset_sequence_counters()
        bootstrap.have_left()
    _core.shutdown()
    unregister_all_process_sets()


def shutdown() -> None:
    """Leaves the group; open operations of this rank end with ``ShutDownError``.

    Does nothing when not initialised. Process sets are no longer registered. ``init`` may follow.
    """
    with _lock:
        _leave_group()


def is_initialized() -> bool:
    """Whether this process is a member of a group, or one of its workers.

    A process that ``multiprocessing`` has forked or started, such as a data loader's worker, knows
    the numbers of its rank; operations raise ``NotInitializedError`` there.
    """
    return has_topology()


def rank() -> int:
    """This process's number in the group, 0 … size-1. Raises ``NotInitializedError``."""
    return current_topology().rank


def size() -> int:
    """How many ranks the group has. Raises ``NotInitializedError``."""
    return current_topology().size


def local_rank() -> int:
    """This process's number among the ranks of its host. Raises ``NotInitializedError``."""
    return current_topology().local_rank


def local_size() -> int:
    """How many ranks this host has. Raises ``NotInitializedError``."""
    return current_topology().local_size


def cross_rank() -> int:
    """This host's number among those that have this local rank. Raises ``NotInitializedError``."""
    return current_topology().cross_rank


def cross_size() -> int:
    """How many hosts have this local rank. Raises ``NotInitializedError``."""
    return current_topology().cross_size


# A graph of torch.compile belongs to the group in which it was made: these are constants in it.
# This is what torch.compiler.assume_constant_result sets; calling it would import torch.
for _function in (rank, size, local_rank, local_size, cross_rank, cross_size):
    _function._dynamo_marked_constant = True  # type: ignore[attr-defined]
