"""Describes an exception as plain data, so that other ranks can raise it too."""

from __future__ import annotations

import pickle
import sys
from contextlib import suppress

from hora.frameworks.objects import may_pickle


def describe_error(error: Exception) -> tuple[list[tuple[str, str]], str, bytes | None]:
    """Returns the names of the error's classes, its message, and its pickle if it has one."""
    pickled = None
    if may_pickle(None):
        with suppress(Exception):  # the classes and the message suffice
            pickled = pickle.dumps(error)
    return [(x.__module__, x.__qualname__) for x in type(error).__mro__], str(error), pickled


def add_note(error: BaseException, note: str) -> None:
    """Adds a line to the error's traceback, which Python shows from 3.11."""
    vars(error)["__notes__"] = [*getattr(error, "__notes__", ()), note]


def restore_error(classes: list[tuple[str, str]], message: str, pickled: bytes | None) -> Exception:
    """Returns an error that the script's handlers catch, as they do the original."""
    if pickled is not None:
        with suppress(Exception):  # the constructor may need other arguments
            error: Exception = pickle.loads(pickled)
            return error
    found = (getattr(sys.modules.get(module), name, None) for module, name in classes)
    kind = next(x for x in found if isinstance(x, type) and issubclass(x, Exception))
    error = kind.__new__(kind)
    error.args = (message,)
    return error
