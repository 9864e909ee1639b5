"""Stack traces for stall warnings, ``hora status`` and Ctrl-C. The engine calls this module."""

from __future__ import annotations

import itertools
import re
import sys
import threading
import traceback

_MAX_FRAMES = 100  # the limit of faulthandler
_LIBRARY = re.compile(r"\A<frozen |/lib(?:64)?/python3|/(?:site|dist)-packages/")


def is_library(file: str) -> bool:
    """Returns whether a frame's file belongs to Python or to an installed package."""
    return _LIBRARY.search(file) is not None


def is_background_thread() -> bool:
    """Returns whether the program has started this thread, rather than hora or a framework."""
    own = [each for each in threading.enumerate() if each.ident == threading.get_ident()]
    return any(not each.name.startswith(("hora-", "Dummy-")) for each in own)


def frames_of_main_thread() -> str:
    """Returns ``frames_of_thread`` for the main thread."""
    return frames_of_thread(threading.main_thread().ident or 0)


def frames_of_thread(ident: int) -> str:
    """Returns one ASCII line per frame, innermost first, in the format of ``faulthandler``."""
    frame = sys._current_frames().get(ident)
    frames = itertools.islice(traceback.walk_stack(frame), _MAX_FRAMES) if frame else ()
    return "".join(
        f'  File "{ascii(each.f_code.co_filename)[1:-1]}", line {line} in '
        f"{ascii(each.f_code.co_name)[1:-1]}\n"
        for each, line in frames
    )
