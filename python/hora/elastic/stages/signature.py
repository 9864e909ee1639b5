"""Describes a call, so that two processes can tell whether they are making the same one.

Checkpoints store the text. The loop variables come from the bytecode, because a syntax tree would
omit them in a script without a source file, such as that of ``python -c``.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import traceback
from collections.abc import Iterator, Mapping, Sequence
from types import CodeType, FrameType
from typing import Any

_MAX_ITEMS = 8


def signature_of(
    func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], caller: FrameType
) -> str:
    """Returns a text such as "train(5, Dataset) with fold=2". ``args`` omits the state.

    The text ends with the variables of the ``for`` loops around the call in the caller's file.
    """
    name = getattr(func, "__name__", type(func).__name__)
    arguments = [*map(_describe, args), *(f"{key}={_describe(kwargs[key])}" for key in kwargs)]
    loops = ", ".join(_loop_variables(caller))
    return f"{name}({', '.join(arguments)})" + (f" with {loops}" if loops else "")


def _describe(value: Any) -> str:
    if type(value) in (bool, int, float, str, type(None)):
        return repr(value)
    if type(value) is tuple and len(value) <= _MAX_ITEMS:
        return f"({', '.join(map(_describe, value))})"
    return type(value).__name__


def _loop_variables(caller: FrameType) -> Iterator[str]:
    for frame, _ in traceback.walk_stack(caller):
        code = frame.f_code
        is_same_file = code.co_filename == caller.f_code.co_filename
        if is_same_file and (names := _loop_targets(code, frame.f_lasti)):
            values = frame.f_locals
            yield from [f"{name}={_describe(values[name])}" for name in names if name in values]
            if code.co_flags & inspect.CO_OPTIMIZED and isinstance(values, dict):
                values.clear()  # before Python 3.13, this copy would keep deleted objects alive


@functools.lru_cache
def _loop_targets(code: CodeType, offset: int) -> list[str]:
    """Returns the variables that the ``for`` loops around an instruction assign."""
    instructions = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
    names: list[str] = []
    for index, loop in enumerate(instructions):
        if loop.opname == "FOR_ITER" and loop.offset < offset < loop.argval:
            for item in itertools.takewhile(_is_assignment, instructions[index + 1 :]):
                if item.opname == "STORE_FAST_LOAD_FAST":
                    names.append(item.argval[0])
                    break
                if item.opname.startswith("STORE"):
                    names += item.argval if isinstance(item.argval, tuple) else [item.argval]
    return names


def _is_assignment(instruction: dis.Instruction) -> bool:
    return instruction.opname.startswith(("STORE", "UNPACK"))
