"""Finds in the stack of a rank's main thread what the rank is doing."""

from __future__ import annotations

import re
from typing import NamedTuple

from hora._internal.stack_trace import is_library

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_GRADIENT_REDUCTION = re.compile(
    r"/hora/(?:torch/optimizer/|torch/algorithms/|frameworks/(?:tensorflow/)?gradients\.py)"
    r'|/torch/(?:autograd/|nn/parallel/distributed\.py", line \d+ in _pre_forward)'
)


class CallSite(NamedTuple):
    """Where a late rank is. Both fields are empty if that is unknown."""

    place: str = ""  # stays the same while the rank is in one call, such as an evaluation
    description: str = ""  # continues a sentence about the rank


def call_site(stack: str, waiting_stack: str) -> CallSite:
    """Returns the frame in which ``stack`` differs first from the stack of a waiting rank.

    The description adds the innermost frame of the user's code.
    """
    frames, waiting = _frames(stack), _frames(waiting_stack)
    gil = " and holds the GIL" if holds_gil(stack) else ""
    if not frames:
        return CallSite("", gil)
    shared = 0
    while shared < len(frames) - 1 and frames[shared : shared + 1] == waiting[shared : shared + 1]:
        shared += 1
    inner = [frame for frame in frames[shared + 1 :] if not is_library(frame[0])]
    shown = [f"{name} at {file}:{line}" for file, line, name in [*inner[-1:], frames[shared]]]
    return CallSite(shown[-1], f"{gil}: it is in {', called from '.join(shown)}")


def holds_gil(stack: str) -> bool:
    """Returns whether the rank held the GIL, which the first line of its stack then states."""
    return stack.startswith("GIL held")  # as main_thread_stack.cc writes it


def reduces_gradients(stack: str) -> bool:
    """Returns whether the stack is in a distributed optimizer, a backward pass or DDP."""
    return _GRADIENT_REDUCTION.search(stack) is not None


def _frames(stack: str) -> list[tuple[str, str, str]]:
    """Returns the file, the line and the function of each frame, outermost first."""
    return _FRAME.findall(stack)[::-1]
