"""Determines whether the exception for a failed group has reached the script.

The engine interrupts the main thread if GPU operations are aborted after they have returned; see
csrc/hora/bindings/python/lost_results.h. Python discards an exception of a finalizer, and modules
such as ``logging`` catch all exceptions, so the engine repeats the error until the script has it.
"""

from __future__ import annotations

import enum
import itertools
import os
import sys
import threading
import weakref
from collections import deque
from collections.abc import Iterator
from opcode import opname
from types import FrameType
from typing import Any, NamedTuple

from hora.membership.root_cause import unwrap_error

_MAX_FAILURES = 16  # each one keeps its frames alive
_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
# These files handle a failure in place of the user's script.
_HANDLERS = (_PACKAGE + "cli/self_test/worker.py", _PACKAGE + "elastic/retry_loop.py")
_STANDARD_LIBRARY = os.path.dirname(enum.__file__) + os.sep


# The values are those of Verdict in lost_results.cc.
class Verdict(enum.IntEnum):
    """The result of ``FailureTracker.judge``."""

    RAISE = 0
    RAISE_ELSEWHERE = 1  # a repeated error must not interrupt the cleanup of Python or hora
    BEING_HANDLED = 2  # the exception may yet propagate
    RECEIVED = 3
    SCRIPT_ENDED = 4


class _Failure(NamedTuple):
    error: BaseException
    thread: int  # the thread that has raised it
    is_interruption: bool


class FailureTracker:
    """Owns the recent exceptions of all threads for failures of the group. Never blocks."""

    def __init__(self) -> None:
        self._failures: deque[_Failure] = deque(maxlen=_MAX_FAILURES)
        self._interrupted: FrameType | None = None  # the outermost frame at the first interruption

    def add(self, error: BaseException, is_interruption: bool) -> None:
        """Records an exception that this thread is about to raise."""
        self._failures.append(_Failure(error, threading.get_ident(), is_interruption))
        if is_interruption and self._interrupted is None:
            self._interrupted = _stack(sys._getframe())[-1]

    def clear(self) -> None:
        """Releases the exceptions."""
        self._failures.clear()
        self._interrupted = None

    def judge(self, frame: FrameType, has_lost_results: bool) -> Verdict:
        """Returns what the main thread, which is running ``frame``, does about lost results."""
        stack = _stack(frame)
        failures = list(self._failures)
        if _stems_from(getattr(sys, "last_value", None), failures):  # it has ended the script
            return Verdict.RECEIVED
        if (handled := _handled_failure(failures)) is not None:
            if not any(handled is each.error for each in failures):
                self._failures.append(
                    _Failure(handled, threading.get_ident(), is_interruption=False)
                )
            is_final = _cannot_be_discarded(handled, has_lost_results)
            return Verdict.RECEIVED if is_final else Verdict.BEING_HANDLED
        if any(_was_received(each, stack, has_lost_results) for each in failures):
            return Verdict.RECEIVED
        if self._interrupted is None:
            return Verdict.RAISE
        if self._interrupted is not stack[-1]:
            return Verdict.SCRIPT_ENDED
        return Verdict.RAISE if _is_script(frame) else Verdict.RAISE_ELSEWHERE


def _stems_from(error: BaseException | None, failures: list[_Failure]) -> bool:
    """Returns whether ``error`` is one of the failures, wraps one, or was raised in its handler."""
    for each in _contexts(error):
        wrapped = unwrap_error(each)  # a copy, if a framework has converted the error
        for failure in failures:
            if each is failure.error or (
                wrapped is not each and wrapped.args == failure.error.args
            ):
                return True
    return False


def _handled_failure(failures: list[_Failure]) -> BaseException | None:
    """Returns the failure that this thread is handling, or the exception that has replaced it.

    An exception that has not left a function which the failure's handler calls replaces nothing.
    """
    found = None
    for error in _contexts(sys.exc_info()[1]):
        if not _stems_from(error, failures):
            break
        if found is None or any(frame in _frames_of(found)[1:] for frame in _frames_of(error)[:1]):
            found = error
    return found


def _frames_of(error: BaseException) -> list[FrameType]:
    """Returns the outermost frame that the exception has reached, followed by its callers."""
    return _stack(error.__traceback__.tb_frame) if error.__traceback__ else []


def _cannot_be_discarded(error: BaseException, has_lost_results: bool) -> bool:
    """Returns whether only the script's frames remain for an exception that is being handled."""
    # The outermost frames may be those of runpy or multiprocessing, which have started the script.
    frames = list(itertools.dropwhile(lambda each: not _is_script(each), _frames_of(error)[::-1]))
    is_in_script = bool(frames) and all(map(_is_script, frames))
    return is_in_script and not (has_lost_results and any(map(_is_finalizer, frames)))


def _was_received(failure: _Failure, stack: list[FrameType], has_lost_results: bool) -> bool:
    """Returns whether the script has caught a failure on the thread that has ``stack``."""
    trace = failure.error.__traceback__
    is_raised_here = failure.thread == threading.get_ident()
    if trace is None:  # C++ code has converted an operation's error, or discarded an interruption
        return is_raised_here and not failure.is_interruption
    last = trace.tb_frame  # the outermost frame that the exception has reached
    frames = _stack(last)
    # Autograd and futures pass an exception on to the thread that waits for them.
    if not (is_raised_here or frames[-1] is stack[-1]) or not _is_script(last):
        return False
    # An exception that has left this frame, but has not reached its caller, has ended in C code.
    is_unwound = (
        last.f_lasti == trace.tb_lasti or opname[last.f_code.co_code[last.f_lasti]] == "RERAISE"
    )
    if is_unwound and last not in stack:
        return False
    return not (has_lost_results and any(map(_is_finalizer, frames)))


def _is_script(frame: FrameType) -> bool:
    """Returns whether the frame belongs neither to the standard library nor to hora."""
    file = str(frame.f_globals.get("__file__") or frame.f_code.co_filename)
    if file.startswith((_PACKAGE, "<frozen ")):
        return file in _HANDLERS
    top_level = file.removeprefix(_STANDARD_LIBRARY).partition(os.sep)[0].removesuffix(".py")
    return not (file.startswith(_STANDARD_LIBRARY) and top_level in sys.stdlib_module_names)


def _is_finalizer(frame: FrameType) -> bool:
    """Returns whether the frame is a ``__del__`` method, or the callback of a weak reference.

    Before Python 3.13, a running frame keeps the variables that this function has read.
    """
    code = frame.f_code
    if code.co_name == "__del__" or code.co_argcount == 0:
        return code.co_name == "__del__"
    last_argument: Any = frame.f_locals.get(code.co_varnames[code.co_argcount - 1])
    if issubclass(type(last_argument), weakref.ref):
        return last_argument() is None
    # A class may define "__del__ = close".
    return getattr(getattr(type(last_argument), "__del__", None), "__code__", None) is code


def _stack(frame: FrameType) -> list[FrameType]:
    """Returns the frame and its callers, innermost first."""
    frames = [frame]
    while (caller := frames[-1].f_back) is not None:
        frames.append(caller)
    return frames


def _contexts(error: BaseException | None) -> Iterator[BaseException]:
    """Yields ``error`` and the exceptions in whose handlers it was raised. The chain may loop."""
    visited = set()
    while error is not None and id(error) not in visited:
        visited.add(id(error))
        yield error
        error = error.__cause__ or error.__context__
