"""Stack traces for stall warnings and ``hora status``. The engine calls this module."""

from __future__ import annotations

import itertools
import sys
import threading
import traceback

# The script's frames are at one end of a deep stack, and the blocked call is at the other.
_FRAMES_PER_END = 6
_MAX_FRAMES = 100  # the limit of faulthandler


def of_main_thread() -> str:
    """Returns the warning for a stalled rank, with the stack of its main thread."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    if frame is None:
        return "other ranks are waiting for this rank, whose script has finished"
    frames = traceback.format_stack(frame)
    if (omitted := len(frames) - 2 * _FRAMES_PER_END) > 1:
        frames[_FRAMES_PER_END:-_FRAMES_PER_END] = [f"  … {omitted} more frames\n"]
    stack = "".join(frames).rstrip()
    return f"other ranks are waiting for this rank; its main thread is at:\n{stack}"


def frames_of_main_thread() -> str:
    """Returns one ASCII line per frame, innermost first, in the format of ``faulthandler``."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    frames = itertools.islice(traceback.walk_stack(frame), _MAX_FRAMES) if frame else ()
    return "".join(
        f'  File "{ascii(each.f_code.co_filename)[1:-1]}", line {line} in '
        f"{ascii(each.f_code.co_name)[1:-1]}\n"
        for each, line in frames
    )
