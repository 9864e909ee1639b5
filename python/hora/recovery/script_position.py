"""The position of a training in its script: the lines that create it and the loops around it."""

from __future__ import annotations

import ast
import enum
import functools
import inspect
import linecache
import numbers
import os
import sys
import traceback
from collections.abc import Iterator
from pathlib import PurePath
from types import FrameType
from typing import Any, NamedTuple

import torch

from hora.membership.restarts import launcher_prefix


class Position(NamedTuple):
    """The values that a restarted script reproduces when it reaches the same training."""

    settings: dict[str, str]
    is_seeded: bool  # the script has seeded PyTorch before it created the trainer
    is_ambiguous: bool  # the settings may be the same in another iteration of an enclosing loop


def record_creations(trainer_class: Any) -> None:
    """Makes each trainer remember the lines that created it, and PyTorch's seed before that.

    The line that starts the training would not do: many scripts have a second one that resumes.
    """
    original = trainer_class.__init__

    @functools.wraps(original)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        self.hora_creation = _creation()
        original(self, *args, **kwargs)

    trainer_class.__init__ = init


def position_of(trainer: Any) -> Position:
    """Returns the position of the training that the caller is about to start."""
    lines, seed = getattr(trainer, "hora_creation", None) or _creation()
    loops = [values for frame in _frames() for values in _loop_values(frame)]
    settings = {
        "the lines that create the trainer": lines,
        "the initial seed": repr(seed),
        "the loop variables": repr(loops),
    }
    return Position(settings, seed is not None, not all(loops))


@functools.cache
def run_number() -> int | None:
    """Returns how many processes of this attempt have run the same script before this one.

    A shell script may run it several times. Only one rank of a host may call this function.
    Returns None if the launcher's TMPDIR is full.
    """
    prefix = f"{launcher_prefix()}{os.path.basename(sys.argv[0])}"
    number = 0
    while os.path.exists(f"{prefix}-{number}"):
        number += 1
    try:
        os.mkdir(f"{prefix}-{number}")  # the launcher removes it after the attempt
    except OSError:
        return None
    return number


def _creation() -> tuple[str, int | None]:
    lines = [(os.path.basename(frame.f_code.co_filename), frame.f_lineno) for frame in _frames()]
    seed = torch.initial_seed()
    return repr(lines), seed if seed < 1 << 32 else None  # PyTorch's own seeds are larger


def _frames() -> Iterator[FrameType]:
    """Yields the frames of this thread, up to the top level of the main module."""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        yield frame
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            return


def _loop_values(frame: FrameType) -> Iterator[list[str]]:
    """Yields the plain values of the variables of each loop around a frame's current line."""
    code = frame.f_code
    if code.co_filename == __file__:
        return
    for first, last, names in _loops_in(code.co_filename):
        if code.co_firstlineno <= first <= frame.f_lineno <= last:
            variables = frame.f_locals
            values = [variables[name] for name in names if name in variables]
            if code.co_flags & inspect.CO_OPTIMIZED and isinstance(variables, dict):
                variables.clear()  # before Python 3.13, this copy would keep deleted objects alive
            if values or not names:  # otherwise the loop is a comprehension with its own frame
                yield [repr(value) for value in values if _is_plain(value)]


@functools.cache
def _loops_in(filename: str) -> list[tuple[int, int, list[str]]]:
    """Returns the first line, the last line and the variables of each loop in a source file."""
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):
        return []
    loops = []
    for node in ast.walk(tree):
        if isinstance(node, (ast.For, ast.AsyncFor)):
            targets = [node.target]
        elif isinstance(node, (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)):
            targets = [item.target for item in node.generators]
        elif isinstance(node, ast.While):
            targets = []
        else:
            continue
        parts = [part for target in targets for part in ast.walk(target)]
        names = [part.id for part in parts if isinstance(part, ast.Name)]
        loops.append((node.lineno, node.end_lineno or node.lineno, names))
    return loops


def _is_plain(value: Any, depth: int = 4) -> bool:
    """Returns whether ``repr`` gives the whole value, and the same text in every process."""
    if type(value) in (list, tuple, dict):
        items = [*value, *value.values()] if type(value) is dict else value
        return depth > 0 and all(_is_plain(item, depth - 1) for item in items)
    return value is None or isinstance(value, (numbers.Number, str, enum.Enum, PurePath))
