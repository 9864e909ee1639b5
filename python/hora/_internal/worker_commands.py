"""Recognizes the processes of multiprocessing, multiprocess and joblib by their command lines."""

from __future__ import annotations

import re
from collections.abc import Iterable

_COMMAND = re.compile(
    r"(import sys; )?from multiprocess(ing)?\.(?P<module>\w+)|([\w.]+\.)?loky\.backend\."
)


def is_worker_command(argv: Iterable[str]) -> bool:
    """Returns whether the command starts a worker or a fork server."""
    return any(map(_COMMAND.match, argv))


def is_fork_server_command(argv: Iterable[str]) -> bool:
    """Returns whether the command starts a fork server. Its workers inherit that command."""
    return any(found and found["module"] == "forkserver" for found in map(_COMMAND.match, argv))
