"""What the other ranks learn when this process ends.

One that ends in order says goodbye at exit. One that fails tells the others why, so that their
error reads "rank 1 ended with ValueError: …" instead of "rank 1 is gone": as soon as its main
thread has ended, for ordinary threads may go on for long, and Python calls what is registered at
exit only after them.
"""

from __future__ import annotations

import atexit
import concurrent.futures.thread  # noqa: F401 - waits at exit, but after who registers later
import contextlib
import os
import sys
import threading
from _sitebuiltins import Quitter  # what exit() and quit() are
from collections.abc import Callable
from functools import partial, wraps
from opcode import opname
from types import FrameType
from typing import Any, NamedTuple

from hora import _core
from hora.errors import HoraError, PeerFailedError, ShutDownError, StallError
from hora.membership.detect import session
from hora.membership.launcher_protocol import Failure, SecondaryFailure
from hora.worker_topology import current_topology

__all__ = ["describe", "leave", "tell_failure", "uncaught", "watch_exit", "when_main_thread_ends"]

_REASON_LIMIT = 300  # characters of an exception's message that peers are told
_UNKNOWN = -1  # some other rank


class _Failure(NamedTuple):
    """``culprit``: the other rank by which this one fails; None: it fails by itself."""

    what: str
    exit_code: int
    culprit: int | None


_rank = _UNKNOWN  # of this process in its last group
_watching = False
# What sys.exit() has been told, which may be caught, and the script's frame: all others of the main
# thread are called from there.
_exit: tuple[_Failure, FrameType] | None = None


def watch_exit() -> None:
    """Registers what happens at exit; once, however often the process joins and leaves."""
    global _rank, _watching  # noqa: PLW0603
    _rank = current_topology().rank
    if _watching:
        return
    _watching = True
    end, quit_ = sys.exit, Quitter.__call__

    @wraps(end)
    def note_and_end(status: Any = None, /) -> None:
        with contextlib.suppress(Exception):
            _note_exit(status)
        end(status)

    def note_and_quit(quitter: Quitter, code: Any = None) -> None:
        with contextlib.suppress(Exception):
            _note_exit(code)
        quit_(quitter, code)

    # Python tells nobody of a SystemExit.
    sys.exit = note_and_end  # type: ignore[assignment]
    Quitter.__call__ = note_and_quit  # type: ignore[assignment,method-assign]
    script = vars(sys.modules["__main__"])  # which may have it from "from sys import exit"
    script.update({name: note_and_end for name, value in script.items() if value is end})
    when_main_thread_ends(partial(tell_failure, os.getpid()))
    atexit.register(leave, os.getpid())


def when_main_thread_ends(call: Callable[[], None]) -> None:
    """Calls it then, before other threads have ended; never, if that thread has ended."""
    with contextlib.suppress(RuntimeError):
        threading._register_atexit(call)  # type: ignore[attr-defined]


def uncaught() -> BaseException | None:
    """The exception that has ended the main thread; None for SystemExit, or while it goes on."""
    trace = getattr(sys, "last_traceback", None)  # set before any hook is called
    if trace is None or hasattr(sys, "ps1"):  # a prompt goes on
        return None
    # Others are noted there as well: by test runners, by C code that calls Python.
    if trace.tb_frame.f_back or not _has_ended_early(trace.tb_frame):
        return None
    return getattr(sys, "last_value", None)


def describe(error: BaseException) -> str:
    """What peers are told of an exception: one line, not too long."""
    text = type(error).__name__
    # Whatever happens in between, a second Ctrl-C above all, they learn of the first error.
    with contextlib.suppress(BaseException):
        if reason := _brief(error):
            text += f": {reason}"
    return text


def tell_failure(owner_pid: int) -> None:
    """Tells horarun and the others why the main thread has ended, unless it has in order."""
    if os.getpid() != owner_pid:
        return
    failure = _failure()
    culprit = failure.culprit if failure else _named()  # also for "raise SystemExit(3)"
    if culprit is not None:
        with contextlib.suppress(HoraError):  # horarun has ended, and soon ends this process
            session.send_to_launcher(SecondaryFailure(() if culprit < 0 else (culprit,)))
    elif failure:
        with contextlib.suppress(HoraError):
            session.send_to_launcher(Failure(failure.exit_code))  # first: peers may exit at once
        with contextlib.suppress(HoraError):
            _core.abort(f"rank {_rank} ended with {failure.what}")


def leave(owner_pid: int) -> None:
    """Says goodbye, if this is no forked child that runs its parent's exit functions."""
    if os.getpid() != owner_pid:
        return
    try:
        _core.shutdown()
    except HoraError as error:
        print(f"hora: while leaving the group: {error}", file=sys.stderr)


def _failure() -> _Failure | None:
    if error := uncaught():
        return _Failure(describe(error), 1, _culprit(error))
    if _exit and _has_ended_early(_exit[1]):
        return _exit[0]
    return None


def _has_ended_early(script: FrameType) -> bool:
    """Whether an exception has ended it: it was doing something else than to return."""
    return not opname[script.f_code.co_code[script.f_lasti]].startswith("RETURN")


def _note_exit(status: Any) -> None:
    """As the interpreter reads it: a number, or what it shows before it ends with 1."""
    global _exit  # noqa: PLW0603
    if threading.current_thread() is not threading.main_thread():
        return
    code = 0 if status is None else status & 0xFF if isinstance(status, int) else 1
    if code == 0:
        _exit = None
        return
    what = f"exit code {code}"
    if not isinstance(status, int):
        what += f": {_brief(status)}"
    culprit = _named()
    if culprit is None:
        culprit = _culprit(sys.exc_info()[1])
    script = sys._getframe()
    while script.f_back:
        script = script.f_back
    _exit = _Failure(what, code, culprit), script


def _named() -> int | None:
    """The other rank whose end has failed operations of this one."""
    failed = _core.failed_rank()
    return None if failed in (_UNKNOWN, _rank) else failed


def _culprit(error: BaseException | None) -> int | None:
    """The other rank that has caused the error, which all others know; None: this one has."""
    if isinstance(error, StallError):
        return None if error.late_rank == _rank else error.late_rank
    if isinstance(error, (PeerFailedError, ShutDownError)):
        return _UNKNOWN if (named := _named()) is None else named
    return _culprit(error.__cause__) if error else None


def _brief(error: object) -> str:
    return " ".join(str(error).split())[:_REASON_LIMIT]
