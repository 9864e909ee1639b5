"""Compares the positions of two ranks in their program, to find out why one has skipped a call.

The functions read the source files that the stacks name. Without the source, they find nothing.
"""

from __future__ import annotations

import ast
import functools
import itertools
import re
import tokenize
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hora._internal.stack_trace import is_library
from hora.diagnosis.call_site import Frame, first_difference

_LOOPS = (ast.For, ast.AsyncFor, ast.While)
_BRANCHES = (ast.If, ast.match_case)
_RANK_TEST = re.compile(r"rank|main_process|is_main|master|chief|_zero", re.IGNORECASE)


class _Level(NamedTuple):
    """One statement of a block, such as the second one in the body of a loop."""

    owner: ast.AST
    block: str  # "body", "orelse", "handlers", "finalbody" or "cases"
    position: int
    file: str

    @property
    def is_loop(self) -> bool:
        return isinstance(self.owner, _LOOPS) and self.block == "body"


class _Fork(NamedTuple):
    """The nested blocks that two ranks are in, outermost first, across their functions."""

    shared: list[_Level]
    waiting: list[_Level]
    other: list[_Level]  # begins with another statement of the block in which `waiting` begins
    is_other_later: bool


def has_left_loop(other: Sequence[Frame], waiting: Sequence[Frame], *, is_waiting: bool) -> bool:
    """Returns whether ``other`` has left the loop in which ``waiting`` makes a call.

    Inside a shared outer loop, ``other`` may still be in the previous epoch, for example to
    evaluate. It has then left early only if it ``is_waiting`` in a call that every rank makes.
    """
    fork = _fork(other, waiting)
    if fork is None or not fork.is_other_later or not any(level.is_loop for level in fork.waiting):
        return False
    if any(level.block in ("handlers", "finalbody") for level in fork.other):
        return False
    if not any(level.is_loop for level in fork.shared):
        return True
    return is_waiting and not any(isinstance(level.owner, _BRANCHES) for level in fork.other[1:])


def skipped_condition(other: Sequence[Frame], waiting: Sequence[Frame]) -> str:
    """Returns the place of an ``if`` that only ``waiting`` has entered, or "".

    If ``other`` is at an earlier statement, it may not have reached the ``if`` yet. The condition
    then counts only if it tests the rank.
    """
    if (fork := _fork(other, waiting)) is None:
        return ""
    for level in itertools.takewhile(lambda level: not level.is_loop, fork.waiting[1:]):
        if not isinstance(node := level.owner, ast.If) or node.orelse or is_library(level.file):
            continue
        if fork.is_other_later or _RANK_TEST.search(ast.unparse(node.test)):
            return f"{level.file}:{node.lineno}"
    return ""


def exception_handler(frames: Sequence[Frame], waiting: Sequence[Frame]) -> str:
    """Returns the place of the user's ``except`` clause that only ``frames`` is in, or ""."""
    shared = {level.owner for frame in waiting for level in _levels(frame)}
    for frame in frames:
        for level in () if is_library(frame.file) else _levels(frame):
            if isinstance(level.owner, ast.ExceptHandler) and level.owner not in shared:
                return f"{frame.file}:{level.owner.lineno}"
    return ""


def _fork(other: Sequence[Frame], waiting: Sequence[Frame]) -> _Fork | None:
    """Returns None unless ``other`` is at another statement of a block that both ranks are in."""
    index = first_difference(other, waiting)
    if index >= min(len(other), len(waiting)):
        return None
    others = _levels(other[index])
    waitings = _levels(waiting[index])
    depth = first_difference(others, waitings)
    if depth >= min(len(others), len(waitings)):
        return None
    theirs = others[depth]
    own = waitings[depth]
    if theirs[:2] != own[:2] or own.block in ("handlers", "cases"):  # these are alternatives
        return None
    # The loops of a process that runs the script, such as a notebook's kernel, do not count.
    script = max((i for i in range(index + 1) if waiting[i].function == "<module>"), default=0)
    return _Fork(
        [*_all_levels(waiting[script:index]), *waitings[:depth], own],
        [own._replace(block=""), *waitings[depth + 1 :], *_all_levels(waiting[index + 1 :])],
        [*others[depth:], *_all_levels(other[index + 1 :])],
        theirs.position > own.position,
    )


def _all_levels(frames: Sequence[Frame]) -> Iterator[_Level]:
    return (level for frame in frames for level in _levels(frame))


def _levels(frame: Frame) -> list[_Level]:
    """Returns the blocks of the frame's function that contain its line, outermost first."""
    levels: list[_Level] = []
    node: ast.AST | None = _parse(frame.file)
    while node is not None and (level := _level_in(node, frame)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            levels.clear()
        levels.append(level)
        node = getattr(node, level.block)[level.position]
    # Another function at this line means that the file has changed since the job started.
    is_current = levels and getattr(levels[0].owner, "name", "<module>") == frame.function
    return levels if is_current else []


def _level_in(node: ast.AST, frame: Frame) -> _Level | None:
    for block in ("body", "orelse", "handlers", "finalbody", "cases"):
        for position, child in enumerate(getattr(node, block, ())):
            is_case = isinstance(child, ast.match_case)
            first, last = (child.pattern, child.body[-1]) if is_case else (child, child)
            if first.lineno <= frame.line <= last.end_lineno:
                return _Level(node, block, position, frame.file)
    return None


@functools.lru_cache(maxsize=32)
def _parse(file: str) -> ast.Module | None:
    try:
        if not Path(file).is_file():
            return None
        with tokenize.open(file) as source:
            return ast.parse(source.read())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return None
