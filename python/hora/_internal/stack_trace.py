"""Where the script of a rank is while others wait for it. The engine asks, and logs the answer."""

from __future__ import annotations

import sys
import threading
import traceback

__all__ = ["of_main_thread"]

_EACH_END = 6  # calls of a deep stack: the script's own are at one end, what waits at the other


def of_main_thread() -> str:
    """Its stack, as lines for a warning."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    if frame is None:
        return "others wait for this rank, whose script has ended"
    calls = traceback.format_stack(frame)
    if len(calls) > 2 * _EACH_END + 1:
        calls[_EACH_END:-_EACH_END] = [f"  … {len(calls) - 2 * _EACH_END} more calls\n"]
    return "others wait for this rank, which is here:\n" + "".join(calls).rstrip()
