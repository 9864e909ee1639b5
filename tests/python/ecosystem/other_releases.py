"""Turns an imported library into another release of it, which still works."""

from __future__ import annotations

import gc
import sys
import types
from typing import Any


def rename(package: str, old: str) -> None:
    """Renames an identifier in the loaded modules, classes and functions of a top-level package."""
    new = f"{old}_renamed"

    def replaced(value: Any) -> Any:
        if isinstance(value, types.CodeType):
            fields = "co_names", "co_consts", "co_varnames", "co_cellvars", "co_freevars"
            return value.replace(**{name: replaced(getattr(value, name)) for name in fields})
        if isinstance(value, tuple):
            return tuple(map(replaced, value))
        return new if isinstance(value, str) and value == old else value

    def is_inside(module: object) -> bool:
        return str(module).partition(".")[0] == package

    owners = [module for name, module in sys.modules.items() if is_inside(name)]
    gc.unfreeze()  # the fork server has hidden its objects
    for item in gc.get_objects():
        if type(item) is types.FunctionType and is_inside(item.__globals__.get("__name__")):
            item.__code__ = replaced(item.__code__)
        elif issubclass(type(item), type) and is_inside(vars(item).get("__module__")):
            owners.append(item)
    gc.freeze()
    for owner in owners:
        if old in vars(owner):
            setattr(owner, new, vars(owner)[old])
            delattr(owner, old)
