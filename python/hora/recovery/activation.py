"""Decides whether the import of a trainer's module patches that trainer."""

from __future__ import annotations

import os
import sys

from hora._internal.framework_support import (
    describe_missing_names,
    describe_old_release,
    print_on_each_host,
)
from hora.membership.detect import session
from hora.membership.restarts import is_restartable


def notify(text: str) -> None:
    """Prints a message on rank 0."""
    if os.environ.get("RANK", "0") == "0":
        print(f"hora: {text}", file=sys.stderr)


def activate(module: str, package: str) -> bool:
    """Returns whether this job can recover the trainer of ``package``, and otherwise says why not.

    ``module`` is the one that was imported. Only a job that restarts imports the package.
    """
    if not is_restartable():
        if os.environ.get("HORA_LAUNCHER") == "horarun":
            notify(f"{module} has no effect without horarun --max-restarts")
        return False
    if reason := describe_old_release(package) or describe_missing_names(package):
        print_on_each_host(
            f"{module} has no effect, so a restart needs the script's own checkpoints: {reason}"
        )
        return False
    session.defers_spare = True
    return True
