"""What this process tells of itself, so that another one can wait for its place."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from pathlib import Path

# They take seconds to import, and do not ask which rank they are in.
_SLOW = ("torch", "torch._dynamo", "hora.torch")
# What these variables say is read once, when torch is imported.
_READ_ONCE = ("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "PYTORCH_", "TORCH_")


def preloadable_modules() -> str | None:
    """What the other one may import while it waits; None if it cannot wait.

    It cannot where Python does not look for a ``sitecustomize``, and must not where the script has
    set variables before it has imported torch.
    """
    if sys.flags.ignore_environment or sys.flags.no_site:
        return None
    given = _read_once(os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0"))
    if given != _read_once(f"{name}={value}" for name, value in os.environ.items()):
        return None
    return ",".join(name for name in _SLOW if name in sys.modules)


def _read_once(variables: Iterable[str]) -> set[str]:
    return {one for one in variables if one.startswith(_READ_ONCE)}
