"""Joining and leaving the group (``init``, ``shutdown``), and this rank's position in it."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable, Iterable
from typing import Any, Literal

from hora._internal.descriptor_limit import raise_descriptor_limit
from hora._internal.script_warnings import warn
from hora.config.env_vars import (
    first_invalid_variable,
    get_value,
    normalize_env,
    unknown_variable_warnings,
)
from hora.config.parsers import marks_cycles, timeline_path
from hora.core.ops import forget_names, reset_sequence_counters
from hora.core.pending_checks import run_pending_checks
from hora.errors import (
    ErrorReason,
    HoraError,
    PeerFailedError,
    ShutDownError,
    UsageError,
    WaitTimeoutError,
    core_import_message,
)
from hora.membership.detect import detect, is_elastic, session
from hora.membership.launcher_protocol import PeerUnreachable
from hora.membership.launchers.horarun import NoNextGroupError, ReleasedError
from hora.membership.mpi_world import check_mpi4py
from hora.membership.preemption import report_sigterm

try:
    from hora import _core
except ImportError as error:
    raise ImportError(core_import_message(error)) from error

# These modules also import _core; imported earlier, they would fail with a less helpful message.
from hora.config.compress_report import report_at_exit_if_unused
from hora.core.exit_hooks import install_exit_hooks
from hora.core.failure_tracker import FailureTracker
from hora.core.worker_topology import (
    clear_topology,
    current_topology,
    has_topology,
    is_worker,
    publish_topology,
)
from hora.diagnosis.join_marker import mark_as_joined
from hora.diagnosis.summary import start_summary
from hora.membership.topology import Bootstrap
from hora.membership.unused_resources import unused_allocation_warnings, unused_process_warnings
from hora.process_sets import (
    ProcessSet,
    add_process_sets,
    unregister_all_process_sets,
    unregistered,
)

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

_lock = threading.RLock()  # A signal handler may call shutdown() while init() waits.
_last_topology: tuple[int, ...] = ()  # The most recent group's topology; initially empty.
_init_hooks: list[Callable[[], object]] = []

report_sigterm()  # A rank may be preempted before it calls init().


def init(
    comm: Iterable[int] | Any = None,
    process_sets: Iterable[ProcessSet] | Literal["dynamic"] | None = None,
) -> None:
    """Joins the group of ranks that the launcher started, and blocks until all have joined.

    Without a launcher, the group is this process alone. In a ``multiprocessing`` child of a rank,
    such as a DataLoader worker, ``init`` does nothing. If hora is already initialized, it only
    registers the ``process_sets`` that are new. Waits at most ``HORA_START_TIMEOUT_SECONDS``
    (default 30). If host discovery has removed this process's slot, it exits with status 0.

    Args:
        comm: None, or all ranks, as a list or an mpi4py communicator. To use a subset of the
            ranks, create a process set.
        process_sets: Process sets to register, identical on all ranks. Horovod's ``"dynamic"`` is
            accepted and ignored, because ``add_process_set`` is always allowed.

    Raises:
        HoraError: Ranks are missing, a variable is invalid, or the ranks disagree. The process is
            left uninitialized and may call ``init`` again.
    """
    sets = [] if process_sets is None or process_sets == "dynamic" else list(process_sets)
    if is_worker():
        return
    with _lock:
        is_new = not _core.is_initialized()
        if is_new and is_elastic() and not _last_topology:
            retry_on_peer_failure(lambda: _join(comm))  # elastic.run does not cover the first init.
        elif is_new:
            _join(comm)
        try:
            if is_new:
                _warn_about_unknown_variables()
            has_marks = marks_cycles(os.environ)
            trace = timeline_path(os.environ, _core.topology().rank) if is_new else None
            if trace is not None:
                _core.start_timeline(str(trace), has_marks)
            if new_sets := unregistered(sets):
                add_process_sets(new_sets)
        except BaseException:
            if is_new:
                shutdown()
            raise


def retry_on_peer_failure(join: Callable[[], None]) -> None:
    """Calls ``join`` until no peer fails during the rendezvous, or until the job ends."""
    while True:
        try:
            return join()
        except NoNextGroupError:
            raise
        except (PeerFailedError, ShutDownError):
            continue


def _join(comm: Iterable[int] | Any) -> None:
    normalize_env(os.environ)
    report_sigterm()  # Ray and Spark start a job in a process that has imported hora.
    if message := first_invalid_variable(os.environ) or _core.config_error():
        session.report_init_failure(message)
        raise UsageError(message)
    try:
        bootstrap = detect(os.environ, timeout=float(os.environ.get(_START_TIMEOUT, "30")))
    except ReleasedError:
        sys.exit(0)
    if bootstrap.rank == 0 and bootstrap.size > 1 and not _is_quiet():
        check_mpi4py()
    _check_comm(comm, bootstrap.size)
    if not _last_topology:
        _warn_about_unused_resources(bootstrap)
    raise_descriptor_limit(bootstrap.size)
    topology = bootstrap.placement()
    try:
        args = bootstrap.rendezvous_args()
        _core.init(
            _core.Topology(*bootstrap.as_tuple()),
            *args,
            check=session.raise_if_peer_lost,
            is_recovery=bootstrap.generation > 1 and is_elastic(),
            hosts=bootstrap.hosts,
        )
        if is_elastic():
            _core.disable_containment()
        if _can_interrupt_script() and get_value("HORA_GPU_ASYNC_COMPLETION", os.environ) == "1":
            _core.enable_async_completion(FailureTracker())
    except HoraError as error:
        session.on_group_left()
        if not _is_peer_loss(error, bootstrap.generation):
            raise
        if isinstance(error, WaitTimeoutError) and error.unreachable_rank is not None:
            # horarun forms the next generation without one of the two ranks.
            session.send_to_launcher(PeerUnreachable(error.unreachable_rank))
        raise PeerFailedError(str(error), reason=error.reason, ranks=error.ranks) from error
    publish_topology(topology)
    session.on_rendezvous_complete()
    session.report_startup_complete()
    forget_names()
    _reset_dynamo_if_topology_changed(topology)
    install_exit_hooks()
    report_at_exit_if_unused(bootstrap.rank)
    start_summary(bootstrap.rank, bootstrap.size)
    mark_as_joined()
    for hook in _init_hooks:
        hook()


def add_init_hook(hook: Callable[[], object]) -> None:
    """Calls ``hook`` whenever this process has joined a group, and now if it is in one."""
    with _lock:
        _init_hooks.append(hook)
        if _core.is_initialized():
            hook()


def _can_interrupt_script() -> bool:
    """Returns whether an exception in the main thread can report a late failure on the GPU.

    An elastic job could not recover from an exception at an arbitrary instruction.
    """
    return threading.current_thread() is threading.main_thread() and not is_elastic()


def _is_peer_loss(error: HoraError, generation: int) -> bool:
    """Returns whether ``error`` means that a peer exited or is missing from a new generation."""
    if error.reason is ErrorReason.PEER_INIT_FAILED and is_elastic():
        return True
    if isinstance(error, UsageError):
        return error.reason is ErrorReason.PEER_EXITED
    return isinstance(error, WaitTimeoutError) and generation != 1 and is_elastic()


def _warn_about_unknown_variables() -> None:
    if rank() == 0 and os.environ.get("HORA_LAUNCHER") != "horarun":  # horarun has its own warning.
        for message in unknown_variable_warnings(os.environ):
            warn(message)


def _is_quiet() -> bool:
    return get_value("HORA_LOG_LEVEL", os.environ) in ("error", "off")


def _warn_about_unused_resources(bootstrap: Bootstrap) -> None:
    # horarun has its own warning, and the drivers of Ray and Spark choose their tasks.
    if bootstrap.rank > 0 or bootstrap.launcher in ("horarun", "caller") or _is_quiet():
        return
    size = bootstrap.size
    hosts = bootstrap.cross_size
    found = unused_process_warnings(os.environ, size)
    for message in found or unused_allocation_warnings(os.environ, size, hosts):
        print(f"hora: {message}\n", end="", file=sys.stderr, flush=True)


def _reset_dynamo_if_topology_changed(topology: tuple[int, ...]) -> None:
    """Discards compiled graphs, which contain the previous rank and size as constants."""
    global _last_topology  # noqa: PLW0603
    if _last_topology not in ((), topology) and "torch._dynamo" in sys.modules:
        sys.modules["torch._dynamo"].reset()
    _last_topology = topology


def _check_comm(comm: Iterable[int] | Any, size: int) -> None:
    if comm is None:
        return
    if hasattr(comm, "Get_size"):  # An mpi4py communicator.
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
        "start fewer ranks, or call init() and then hvd.add_process_set(ranks)"
    )


def shutdown() -> None:
    """Leaves the group. This rank's pending operations fail with ``ShutDownError``.

    Unregisters all process sets. Does nothing if hora is not initialized. ``init`` may be called
    again afterward. Waits until the GPU has finished the operations that have returned, and raises
    ``HoraError`` if they fail meanwhile, or if a divided call's check of their values does.
    """
    try:
        run_pending_checks()
    finally:
        _leave()


def _leave() -> None:
    with _lock:
        clear_topology()
        if _core.is_initialized():
            reset_sequence_counters()
            session.on_group_left()
        try:
            _core.shutdown()
        finally:
            unregister_all_process_sets()


def is_initialized() -> bool:
    """Returns whether this process is a rank of a group, or a worker process of such a rank.

    A ``multiprocessing`` child, such as a DataLoader worker, can query ``rank()`` and ``size()``,
    but its collectives raise ``NotInitializedError``.
    """
    return has_topology()


def rank() -> int:
    """Returns this process's rank, from 0 to ``size() - 1``. Raises ``NotInitializedError``."""
    return current_topology().rank


def size() -> int:
    """Returns the number of ranks. Raises ``NotInitializedError``."""
    return current_topology().size


def local_rank() -> int:
    """Returns this process's rank on its host. Raises ``NotInitializedError``."""
    return current_topology().local_rank


def local_size() -> int:
    """Returns the number of ranks on this host. Raises ``NotInitializedError``."""
    return current_topology().local_size


def cross_rank() -> int:
    """Returns this host's index among the hosts that have a process with this local rank.

    Raises ``NotInitializedError``.
    """
    return current_topology().cross_rank


def cross_size() -> int:
    """Returns the number of hosts that have this local rank. Raises ``NotInitializedError``."""
    return current_topology().cross_size


# torch.compile treats these results as constants, so a graph is valid for one group only.
# torch.compiler.assume_constant_result sets the same attribute, but would import torch.
for _function in (rank, size, local_rank, local_size, cross_rank, cross_size):
    _function._dynamo_marked_constant = True  # type: ignore[attr-defined]
