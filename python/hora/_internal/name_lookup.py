"""Looks up the names that hora needs in another library."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Iterator
from typing import Any


def exists(name: str) -> bool:
    """Returns whether a dotted path exists.

    A name after "()." is a parameter of a function, or an attribute of the instances of a class.
    """
    path, _, member = name.partition("().")
    try:
        owner = _resolve(path)
        if not member:
            return True
        if inspect.isclass(owner):
            return hasattr(owner, member) or member in _names_in_methods(owner)
        return member in inspect.signature(owner).parameters
    except Exception:  # torch.ops and imports raise errors of several types
        return False


def _resolve(path: str) -> Any:
    """Returns the object at a dotted path, and imports the modules on the path."""
    parent, _, name = path.rpartition(".")
    if not parent:
        return importlib.import_module(path)
    owner = _resolve(parent)
    return getattr(owner, name) if hasattr(owner, name) else importlib.import_module(path)


def _names_in_methods(cls: type) -> Iterator[object]:
    """Yields the attribute names and constants in the code of the methods of ``cls``."""
    for base in cls.__mro__:
        for method in filter(inspect.isfunction, vars(base).values()):
            code = inspect.unwrap(method).__code__
            yield from (*code.co_names, *code.co_consts)
