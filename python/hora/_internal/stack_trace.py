"""Stack traces for stall warnings. The engine calls this module and logs the result."""

from __future__ import annotations

import sys
import threading
import traceback

# The script's frames are at one end of a deep stack, and the blocked call is at the other.
_FRAMES_PER_END = 6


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
