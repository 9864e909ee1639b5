"""Imports the modules of a package on first attribute access."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any


def lazy_getattr(
    package: str, names_by_module: Mapping[str, Sequence[str]]
) -> Callable[[str], Any]:
    """Returns a module ``__getattr__`` that resolves these names and the package's submodules."""
    module_of = {name: module for module, names in names_by_module.items() for name in names}
    package_module = sys.modules[package]

    def resolve(name: str) -> Any:
        if name in module_of:
            value = vars(package_module)[name] = getattr(import_module(module_of[name]), name)
            return value
        if name.isidentifier() and name[0] != "_":
            try:
                return import_module(f"{package}.{name}")
            except ModuleNotFoundError as error:
                if error.name != f"{package}.{name}":
                    raise
        hint = _hint(package_module, name)
        raise AttributeError(f"module '{package}' has no attribute '{name}'{hint}")

    return resolve


def _hint(package: object, name: str) -> str:
    from difflib import get_close_matches

    by_folded_name = {known.lower(): known for known in vars(package).get("__all__", ())}
    close = get_close_matches(name.lower(), by_folded_name, n=1, cutoff=0.7)
    return f"; did you mean '{by_folded_name[close[0]]}'?" if close else ""
