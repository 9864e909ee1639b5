"""Finds in the stack of a rank's main thread what the rank is doing."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from contextvars import ContextVar
from typing import NamedTuple

from hora._internal.stack_trace import is_library

DATA_LOADER = "DataLoader"
NEW_GROUP = "new_group"

# True while a thread waits for gradients. No stack shows that in the callback of a compiled graph.
waits_for_gradients = ContextVar("waits_for_gradients", default=False)

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_GRADIENT_REDUCTION = re.compile(
    r"/hora/(?:torch/optimizer/|torch/algorithms/|frameworks/(?:tensorflow/)?gradients\.py)"
    r'|/torch/(?:autograd/|nn/parallel/distributed\.py", line \d+ in _pre_forward)'
)
_DDP_FORWARD = re.compile(r'/torch/nn/parallel/distributed\.py", line \d+ in _(pre|post)_forward')
_OPTIMIZER_READ = re.compile(
    r'/hora/torch/optimizer/distributed_optimizer\.py", line \d+ in _reduce_for_reader$',
    re.MULTILINE,
)
_PASS_MATCHING = re.compile(r"/hora/torch/optimizer/backward/rounds\.py")
_WRAPPED_LOADER = re.compile(r"/hora/torch/loader/(?:batch_stream|draw_check)\.py")
_PARALLEL_LOADER = re.compile(r"/hora/torch/parallel_loading/exchange\.py")
_DIVIDED_CALL = re.compile(
    r"/hora/torch/divided/(?:call\.py|gradients/leaf_gradients\.py"
    r"|gradients/grad_calls\.py)",
    re.MULTILINE,
)
_ADMISSION = re.compile(r'/hora/elastic/retry_loop\.py", line \d+ in _admit_new_ranks')
# The calls that users know by name. The patterns match "file:function".
_KNOWN_CALLS = {
    DATA_LOADER: re.compile(r"/torch/utils/data/dataloader\.py:"),
    NEW_GROUP: re.compile(r"/torch/distributed/distributed_c10d\.py:new_group$"),
    "torch.save": re.compile(r"/torch/serialization\.py:save$"),
    "torch.load": re.compile(r"/torch/serialization\.py:load$"),
}
_THREAD_WAIT = re.compile(
    r'/(?:threading|concurrent/futures/_base)\.py", line \d+ in '
    r"(?:join|_shutdown|result|as_completed)$",
    re.MULTILINE,
)
_FRAMEWORK = re.compile(r"-packages/(?:hora|torch)/|/python/hora/")


class Frame(NamedTuple):
    """One frame of a stack."""

    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{self.function} at {self.file}:{self.line}"


class CallSite(NamedTuple):
    """Where a late rank is. Both fields are empty if that is unknown."""

    place: str = ""  # stays the same while the rank is in one call, such as an evaluation
    description: str = ""  # continues a sentence about the rank


def call_site(stack: str, waiting_stack: str) -> CallSite:
    """Returns the frame in which ``stack`` differs first from the stack of a waiting rank.

    The description adds the innermost frame of the user's code, and a known call of PyTorch.
    """
    frames = _frames(stack)
    gil = " and holds the GIL" if holds_gil(stack) else ""
    if not frames:
        return CallSite("", gil)
    shared = min(first_difference(frames, _frames(waiting_stack)), len(frames) - 1)
    callees = frames[shared + 1 :]
    own = [frame for frame in callees if not is_library(frame.file)][-1:]
    known = [frame for frame in callees if _name_of(frame)][:1]
    inner = sorted(own + known, key=callees.index, reverse=True)
    shown = [_name_of(frame) or str(frame) for frame in [*inner, frames[shared]]]
    return CallSite(shown[-1], f"{gil}: it is in {', called from '.join(shown)}")


def place_of(stack: str) -> str:
    """Returns a known call of PyTorch, or else the user's innermost frame, or "" without frames."""
    frames = _frames(stack)
    own = [frame for frame in frames if not is_library(frame.file)] or frames
    return known_call(stack) or (str(own[-1]) if own else "")


def known_call(stack: str) -> str:
    """Returns the name of the outermost well-known call in the stack, or ""."""
    return next(filter(None, map(_name_of, _frames(stack))), "")


def program_frames(stack: str) -> list[Frame]:
    """Returns the frames of the script and its trainer, outermost first.

    The loops, conditions and handlers of hora and PyTorch say nothing about the program.
    """
    return [frame for frame in _frames(stack) if not _FRAMEWORK.search(frame.file)]


def first_difference(first: Sequence[object], second: Sequence[object]) -> int:
    """Returns the length of the common prefix."""
    pairs = zip(first, second, strict=False)
    return sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs))


def holds_gil(stack: str) -> bool:
    """Returns whether the rank held the GIL, which the first line of its stack then states."""
    return stack.startswith("GIL held")  # as main_thread_stack.cc writes it


def reduces_gradients(stack: str) -> bool:
    """Returns whether the stack is in a distributed optimizer, a backward pass or DDP."""
    return _GRADIENT_REDUCTION.search(stack) is not None


def reads_through_optimizer(stack: str) -> bool:
    """Returns whether the stack reduces gradients because the script reads them."""
    return _OPTIMIZER_READ.search(stack) is not None


def matches_backward_passes(stack: str) -> bool:
    """Returns whether the stack is in a reduction of ``wrap_optimizer``, after a pass or later."""
    return _PASS_MATCHING.search(stack) is not None


def reads_wrapped_loader(stack: str) -> bool:
    """Returns whether the stack waits for a message of a wrapped loader."""
    return _WRAPPED_LOADER.search(stack) is not None


def reads_parallel_loader(stack: str) -> bool:
    """Returns whether the stack waits for the other ranks' parts of a batch."""
    return _PARALLEL_LOADER.search(stack) is not None


def is_in_divided_call(stack: str) -> bool:
    """Returns whether the stack waits in a collective of ``data_parallel``."""
    return _DIVIDED_CALL.search(stack) is not None


def script_line(stack: str) -> str:
    """Returns the innermost frame of the user's code, or else that of a trainer."""
    frames = program_frames(stack)
    own = [frame for frame in frames if not is_library(frame.file)] or frames
    return str(own[-1]) if own else "an unknown line"


def admits_new_ranks(stack: str) -> bool:
    """Returns whether the stack is that of a survivor which matches the setup code of new ranks."""
    return _ADMISSION.search(stack) is not None


def is_in_ddp_forward(stack: str) -> bool:
    """Returns whether the stack is in DDP's own part of a forward pass."""
    return _DDP_FORWARD.search(stack) is not None


def waits_for_thread(stack: str) -> bool:
    """Returns whether the stack waits for the end of a thread, or for its result."""
    return _THREAD_WAIT.search(stack) is not None


def _name_of(frame: Frame) -> str:
    text = f"{frame.file}:{frame.function}"
    return next((name for name, pattern in _KNOWN_CALLS.items() if pattern.search(text)), "")


def _frames(stack: str) -> list[Frame]:
    """Returns the frames, outermost first."""
    return [Frame(file, int(line), name) for file, line, name in _FRAME.findall(stack)[::-1]]
