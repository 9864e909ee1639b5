"""Names of a package whose modules are imported only when somebody asks for them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import PathFinder
from typing import Any


def on_demand(package: str, names_by_module: Mapping[str, Sequence[str]]) -> Callable[[str], Any]:
    """A ``__getattr__`` that finds these names, and the package's own modules."""
    module_of = {name: module for module, names in names_by_module.items() for name in names}
    itself = sys.modules[package]

    def find(name: str) -> Any:
        if name in module_of:
            found = vars(itself)[name] = getattr(import_module(module_of[name]), name)
            return found
        if name.isidentifier() and name[0] != "_" and PathFinder.find_spec(name, itself.__path__):
            return import_module(f"{package}.{name}")
        raise AttributeError(f"module '{package}' has no attribute '{name}'{_hint(itself, name)}")

    return find


def _hint(package: object, name: str) -> str:
    from difflib import get_close_matches

    by_folded_name = {known.lower(): known for known in getattr(package, "__all__", ())}
    close = get_close_matches(name.lower(), by_folded_name, n=1, cutoff=0.7)
    return f"; did you mean '{by_folded_name[close[0]]}'?" if close else ""
