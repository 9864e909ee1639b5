"""Decides whether the import of a trainer's module patches that trainer. Imports no framework."""

from __future__ import annotations

import os
import sys

from hora.membership.detect import session
from hora.membership.restarts import is_restartable


def notify(text: str) -> None:
    """Prints a message on rank 0."""
    if os.environ.get("RANK", "0") == "0":
        print(f"hora: {text}", file=sys.stderr)


def activate(module: str) -> bool:
    """Returns whether this job can recover a trainer. ``module`` is the one that was imported."""
    if is_restartable():
        session.defers_spare = True
        return True
    if os.environ.get("HORA_LAUNCHER") == "horarun":
        notify(f"{module} has no effect without horarun --max-restarts")
    return False
