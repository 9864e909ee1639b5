"""Issues warnings that point at a line of the user's script."""

from __future__ import annotations

import os
import sys
import threading
import traceback
import warnings
from collections.abc import Callable
from types import FrameType

from hora._internal.autograph import without_autograph
from hora._internal.stack_trace import is_library

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep

listeners: list[Callable[[str], None]] = []  # each gets every message, before any filter applies


@without_autograph
def warn(message: str, category: type[Warning] = UserWarning) -> None:
    """Issues a warning at the innermost frame outside of hora, Python and the installed packages.

    No fixed ``stacklevel`` finds that frame, because schedulers, scalers and trainers call hora. A
    thread without such a frame uses that of the main thread. A ``DeprecationWarning`` points at the
    caller of hora, which has to change, and so does a warning in a script that is itself installed.
    """
    for listener in listeners:
        listener(message)
    own = _frames_outside_hora(sys._getframe())
    frames = own
    if category is not DeprecationWarning:
        main = _frames_outside_hora(sys._current_frames().get(threading.main_thread().ident or 0))
        frames = [*filter(_is_in_script, own + main), *own]
    frame = frames[0] if frames else sys._getframe(1)
    warnings.warn_explicit(
        message,
        category,
        frame.f_code.co_filename,
        frame.f_lineno or 0,
        module=frame.f_globals.get("__name__", "<string>"),
        registry=frame.f_globals.setdefault("__warningregistry__", {}),
    )


def script_frames() -> list[FrameType]:
    """Returns this thread's frames that belong to the script, innermost first.

    For a script that is an installed package, returns all frames outside of hora.
    """
    frames = _frames_outside_hora(sys._getframe())
    return list(filter(_is_in_script, frames)) or frames


def _frames_outside_hora(innermost: FrameType | None) -> list[FrameType]:
    frames = [frame for frame, _ in traceback.walk_stack(innermost)] if innermost else []
    return [frame for frame in frames if not _file_of(frame).startswith(_PACKAGE)]


def _is_in_script(frame: FrameType) -> bool:
    return not is_library(_file_of(frame))


def _file_of(frame: FrameType) -> str:
    """Returns the file of the frame's module, which also covers the code that it has generated."""
    return str(frame.f_globals.get("__file__") or frame.f_code.co_filename)
