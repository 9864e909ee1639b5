"""Recognition of a command that starts Python, such as ``python3 -u train.py``."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

_INTERPRETER = re.compile(r"python(3(\.\d+t?)?)?")
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
# A group of Python's short options that ends with one that takes a value, as in -uWignore.
_OPTION_WITH_VALUE = re.compile(r"-[^-cmWX]*([cmWX])(.*)", re.DOTALL)


@dataclass(frozen=True)
class PythonCommand:
    """The position of the interpreter in a command, and the script or module that it runs."""

    index: int
    script: str = ""
    module: str = ""


def find_python(command: Sequence[str]) -> PythonCommand | None:
    """Returns None unless ``command`` starts Python, directly or after ``env NAME=VALUE ...``."""
    index = 0
    if os.path.basename(command[0]) == "env":
        index = 1
        while index < len(command) and _ASSIGNMENT.match(command[index]):
            index += 1
    if index == len(command):
        return None
    program = command[index]
    if program != sys.executable and not _INTERPRETER.fullmatch(os.path.basename(program)):
        return None
    arguments = iter(command[index + 1 :])
    for argument in arguments:
        if argument == "--":
            return PythonCommand(index, script=next(arguments, ""))
        if argument == "-":  # the script is read from stdin
            break
        if not argument.startswith("-"):
            return PythonCommand(index, script=argument)
        if argument == "--check-hash-based-pycs":
            next(arguments, "")
        elif option := _OPTION_WITH_VALUE.fullmatch(argument):
            value = option[2] or next(arguments, "")
            if option[1] == "m":
                return PythonCommand(index, module=value)
            if option[1] == "c":
                break
    return PythonCommand(index)


def with_interpreter(command: Sequence[str], interpreter: str) -> list[str]:
    """Returns ``command`` with ``interpreter`` in place of its Python.

    A path to another Python than the launcher's remains, because the user has chosen it.
    """
    result = list(command)
    if python := find_python(command):
        program = command[python.index]
        if "/" not in program or is_this_python(program):
            result[python.index] = interpreter
    return result


def is_this_python(name: str) -> bool:
    """Returns whether ``name`` starts this Python. On another host, PATH may select its own."""
    found = Path(shutil.which(name) or name)
    own = Path(sys.executable)
    return found.parent.absolute() == own.parent and found.exists() and found.samefile(own)
