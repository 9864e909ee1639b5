"""Stack traces for stall warnings. The engine calls this module and logs the result."""

from __future__ import annotations

import sys
import threading
import traceback

__all__ = ["of_main_thread"]

_FRAMES_PER_END = (
    6  # The script's frames are at one end of a deep stack, the blocked call at the other.
)


def of_main_thread() -> str:
    """Returns the warning for a stalled rank, with the stack of its main thread."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    if frame is None:
        return "other ranks are waiting for this rank, whose script has finished"
    frames = traceback.format_stack(frame)
    if len(frames) > 2 * _FRAMES_PER_END + 1:
        frames[_FRAMES_PER_END:-_FRAMES_PER_END] = [
            f"  … {len(frames) - 2 * _FRAMES_PER_END} more frames\n"
        ]
    return (
        "other ranks are waiting for this rank; its main thread is at:\n" + "".join(frames).rstrip()
    )
