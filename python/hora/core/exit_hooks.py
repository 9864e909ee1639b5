"""Exit hooks that report to the peers and to horarun why this process exits.

After a normal exit the rank shuts down cleanly. After a failure it aborts the job with a reason, so
that its peers raise "rank 1 ended with ValueError: ..." instead of a generic error. The report is
sent when the main thread ends, because Python runs ``atexit`` hooks only after all non-daemon
threads have finished, which can take long.
"""

from __future__ import annotations

import atexit
import concurrent.futures.thread  # noqa: F401 - its exit hook blocks, so it must run after ours
import contextlib
import ctypes
import os
import sys
import threading
import traceback
from _sitebuiltins import Quitter  # the type of exit() and quit()
from collections.abc import Callable
from functools import partial, wraps
from opcode import opname
from types import FrameType
from typing import Any, NamedTuple

from hora import _core
from hora._internal.service_thread import asynchronous_signals_blocked
from hora._internal.stack_trace import is_background_thread
from hora.core.pending_checks import run_pending_checks
from hora.core.worker_topology import current_topology
from hora.errors import ErrorReason, HoraError
from hora.membership.detect import session
from hora.membership.launcher_protocol import Failure, SecondaryFailure
from hora.membership.root_cause import classify_error

_MESSAGE_LIMIT = 300  # characters of an exception's message that are sent to the peers
_NO_RANK = -1
_FORKING_MODULES = frozenset(("multiprocessing.popen_fork", "multiprocessing.forkserver"))


class _Exit(NamedTuple):
    """An abnormal exit. ``secondary`` is None unless another rank has caused it."""

    description: str
    exit_code: int
    secondary: SecondaryFailure | None


_rank = _NO_RANK  # this process's rank in its most recent group
_is_installed = False
# The last sys.exit() call, whose SystemExit may yet be caught, and the script's outermost frame.
_exit: tuple[_Exit, FrameType] | None = None


def install_exit_hooks() -> None:
    """Records the current rank, and installs the exit hooks on the first call."""
    global _rank, _is_installed  # noqa: PLW0603
    _rank = current_topology().rank
    if _is_installed:
        return
    _is_installed = True
    original_exit = sys.exit
    original_quit = Quitter.__call__

    @wraps(original_exit)
    def recording_exit(status: Any = None, /) -> None:
        with contextlib.suppress(Exception):
            _record_exit(status)
        original_exit(status)

    def recording_quit(quitter: Quitter, code: Any = None) -> None:
        with contextlib.suppress(Exception):
            _record_exit(code)
        original_quit(quitter, code)

    # Python has no hook for an uncaught SystemExit, so the functions that raise it are wrapped.
    sys.exit = recording_exit  # type: ignore[assignment]
    Quitter.__call__ = recording_quit  # type: ignore[assignment,method-assign]
    script = vars(sys.modules["__main__"])  # the script may have run "from sys import exit"
    script.update(
        {name: recording_exit for name, value in script.items() if value is original_exit}
    )
    when_main_thread_ends(partial(report_failure, os.getpid()))
    atexit.register(shutdown_engine, os.getpid())


def when_main_thread_ends(call: Callable[[], None]) -> None:
    """Calls ``call`` at exit, before Python joins other threads. Ignored once exit has begun."""
    with contextlib.suppress(RuntimeError):
        threading._register_atexit(call)  # type: ignore[attr-defined]


def when_forked_child_returns(call: Callable[[], None]) -> None:
    """Calls ``call`` after the last thread of a successful forked child of ``multiprocessing``.

    Such a child runs none of the ``atexit`` hooks that it has inherited, but joins its threads.
    """

    def call_after_other_threads() -> None:
        excluded = (threading.main_thread(), threading.current_thread())
        while others := [t for t in threading.enumerate() if not t.daemon and t not in excluded]:
            others[0].join()
        call()

    def start_in_forked_child() -> None:
        if _forked_child_exit_code() == 0:
            with asynchronous_signals_blocked():
                threading.Thread(target=call_after_other_threads, daemon=False).start()

    when_main_thread_ends(start_in_forked_child)


def _forked_child_exit_code() -> int | None:
    """Returns the status with which a forked child of ``multiprocessing`` is exiting, or None.

    ``multiprocessing`` keeps the status only in a local variable.
    """
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    modules = [frame.f_globals.get("__name__") for frame in frames]
    if "multiprocessing.process" not in modules or not _FORKING_MODULES.intersection(modules):
        return None
    return frames[modules.index("multiprocessing.process")].f_locals.get("exitcode")


def uncaught_exception() -> BaseException | None:
    """Returns the exception that ended the main thread, or None. SystemExit does not count."""
    trace = getattr(sys, "last_traceback", None)  # set before any exit hook runs
    if trace is None or hasattr(sys, "ps1"):  # an interactive session survives exceptions
        return None
    # Test runners and C code that calls into Python also set sys.last_traceback.
    if trace.tb_frame.f_back or not _ended_by_exception(trace.tb_frame):
        return None
    return getattr(sys, "last_value", None)


def describe_exception(error: BaseException) -> str:
    """Returns the type and the message of an exception as one short line."""
    text = type(error).__name__
    # Even a second Ctrl-C must not prevent the report of the first error.
    with contextlib.suppress(BaseException):
        if reason := _one_line(error):
            text += f": {reason}"
    return text


def report_failure(owner_pid: int) -> None:
    """Reports an abnormal end of the main thread. Does nothing in a forked child."""
    if os.getpid() != owner_pid:
        return
    failure = _abnormal_exit() or _failed_check()
    # "raise SystemExit(3)" bypasses the hooks, so ask the engine whether a peer has failed.
    if secondary := failure.secondary if failure else _failed_peer():
        with contextlib.suppress(HoraError):  # horarun has exited; this process will be killed
            session.send_to_launcher(secondary)
    elif failure:
        with contextlib.suppress(HoraError):  # report first: the abort may end the peers at once
            session.send_to_launcher(Failure(failure.exit_code))
        with contextlib.suppress(HoraError):
            _core.abort(f"rank {_rank} ended with {failure.description}")


def report_exception(error: BaseException, rank: int) -> None:
    """Tells horarun whether ``rank`` or a peer has caused ``error``, unless the exit hooks will."""
    if not _is_installed:
        with contextlib.suppress(HoraError):  # horarun has exited
            session.send_to_launcher(_secondary_failure(error, rank) or Failure(1))


def shutdown_engine(owner_pid: int) -> None:
    """Shuts the engine down. Does nothing in a forked child, which inherits the exit hooks."""
    if os.getpid() != owner_pid:
        return
    try:
        _core.shutdown()
    except HoraError as error:
        print(f"hora: while leaving the group: {error}", file=sys.stderr)


def _abnormal_exit() -> _Exit | None:
    if error := uncaught_exception():
        return _Exit(describe_exception(error), 1, _secondary_failure(error, _rank))
    if _exit and _ended_by_exception(_exit[1]):
        return _exit[0]
    return None


def _failed_check() -> _Exit | None:
    """Runs the pending checks, and treats their error like one that has ended the script."""
    try:
        run_pending_checks()
    except HoraError as error:
        traceback.print_exception(error)
        # An exit hook of Python cannot set the status. One of C runs after Python has finalized.
        libc = ctypes.CDLL(None)
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(1), None)
        return _Exit(describe_exception(error), 1, None)
    return None


def _ended_by_exception(script: FrameType) -> bool:
    """Returns whether an exception ended the frame: its last instruction is not a return."""
    return not opname[script.f_code.co_code[script.f_lasti]].startswith("RETURN")


def _record_exit(status: Any) -> None:
    """Records a ``sys.exit`` call. As in the interpreter, a non-integer status means code 1."""
    global _exit  # noqa: PLW0603
    main = threading.main_thread()
    # The exception only ends a thread of the program, but autograd passes it on to its caller.
    if threading.current_thread() is not main and is_background_thread():
        return
    code = 0 if status is None else status & 0xFF if isinstance(status, int) else 1
    if code == 0:
        _exit = None
        return
    description = f"exit code {code}"
    if not isinstance(status, int):
        description += f": {_one_line(status)}"
    secondary = _failed_peer() or _secondary_failure(sys.exc_info()[1], _rank)
    script = sys._current_frames()[main.ident or 0]
    while script.f_back:
        script = script.f_back
    _exit = _Exit(description, code, secondary), script


def _failed_peer() -> SecondaryFailure | None:
    """Returns a report about the peer whose exit made this rank's operations fail, or None."""
    rank = _core.failed_rank()
    return None if rank in (_NO_RANK, _rank) else SecondaryFailure((rank,), ErrorReason.PEER_EXITED)


def _secondary_failure(error: BaseException | None, rank: int) -> SecondaryFailure | None:
    """Returns a report if other ranks have caused ``error``, or None if ``rank`` has."""
    failure = classify_error(error, rank)
    if not failure.is_secondary:
        return None
    report = SecondaryFailure(failure.ranks, failure.reason)
    return report if failure.ranks else _failed_peer() or report


def _one_line(error: object) -> str:
    text = " ".join(str(error).split())
    return text if len(text) <= _MESSAGE_LIMIT else f"{text[: _MESSAGE_LIMIT - 3]}..."
