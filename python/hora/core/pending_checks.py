"""The checks whose values may still be on a GPU when a script saves its results or ends."""

from __future__ import annotations

import os
from collections.abc import Callable

_checks: list[tuple[Callable[[], None], int]] = []  # each with the PID of its process


def add_pending_checks(run: Callable[[], None]) -> None:
    """Registers a function that waits for its values, and raises if they show a fault."""
    _checks.append((run, os.getpid()))


def run_pending_checks() -> None:
    """Calls the registered functions, except in a forked child. Not collective."""
    for run, pid in _checks:
        if pid == os.getpid():
            run()
