"""Decides which modules a spare process may import before it replaces this rank."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path

# These take seconds to import and do not depend on the rank.
_SLOW_MODULES = ("torch", "torch._dynamo", "hora.torch")
# Variables with these prefixes are read once, when torch is imported.
_IMPORT_TIME_PREFIXES = ("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "PYTORCH_", "TORCH_")


def preloadable_modules() -> str | None:
    """Returns the modules that a spare may import, comma-separated, or None if no spare can work.

    A spare relies on ``sitecustomize``. It also imports torch before the script runs, so variables
    that the script sets for torch would have no effect.
    """
    if sys.flags.ignore_environment or sys.flags.no_site:
        return None
    initial = _import_time_variables(
        os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    )
    if initial != _import_time_variables(f"{name}={value}" for name, value in os.environ.items()):
        return None
    return ",".join(name for name in _SLOW_MODULES if name in sys.modules)


def _import_time_variables(variables: Iterable[str]) -> set[str]:
    return {variable for variable in variables if variable.startswith(_IMPORT_TIME_PREFIXES)}
