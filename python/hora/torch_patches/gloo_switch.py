"""Whether hora replaces Gloo at the moment, and the messages about that. It patches nothing."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import os
import sys
import threading
from collections.abc import Iterator

from hora.config.env_vars import REPLACE_GLOO, checked_value, first_invalid_variable, get_value

_is_disabled = threading.Event()
_keeps_gloo = contextvars.ContextVar("keeps_gloo", default=False)
_held_messages = contextvars.ContextVar[list[str] | None]("held_messages", default=None)


class StayOnGloo(Exception):
    """hora cannot serve the group. The message gives the reason."""

    def __init__(self, reason: str, is_logged_here: bool) -> None:
        super().__init__(reason)
        self._is_logged_here = is_logged_here

    def log(self) -> None:
        """Logs the reason, unless another rank does."""
        if self._is_logged_here:
            _log(f"a process group stays on Gloo because {self}")


@contextlib.contextmanager
def keeping_gloo() -> Iterator[None]:
    """Turns the replacement off in this thread."""
    token = _keeps_gloo.set(True)
    try:
        yield
    finally:
        _keeps_gloo.reset(token)


def disable() -> None:
    """Turns the replacement off for the rest of the process."""
    _is_disabled.set()


def is_enabled() -> bool:
    """Returns whether hora replaces Gloo. Raises ``UsageError`` if the variable is invalid."""
    if _keeps_gloo.get() or _is_disabled.is_set():
        return False
    is_on = checked_value(REPLACE_GLOO, os.environ) == "1"
    if not is_on and os.environ.get("HORA_BACKEND") == "hora":
        log_once(first_invalid_variable({"HORA_BACKEND": "hora"}))
    return is_on


def log_use(rank: int) -> None:
    """Makes rank 0 confirm that hora serves a group."""
    if rank == 0:
        _log(f"torch.distributed uses hora in place of Gloo ({REPLACE_GLOO}=1)")


@contextlib.contextmanager
def holding_messages() -> Iterator[list[str]]:
    """Collects this thread's messages in a list, and logs what it contains at the end."""
    messages: list[str] = []
    token = _held_messages.set(messages)
    try:
        yield messages
    finally:
        _held_messages.reset(token)
        for message in messages:
            _log(message)


def _log(message: str) -> None:
    if (messages := _held_messages.get()) is None:
        log_once(message)
    else:
        messages.append(message)


@functools.cache
def log_once(message: str) -> None:
    """Prints a message the first time, unless the log level hides warnings."""
    if get_value("HORA_LOG_LEVEL", os.environ) not in ("error", "off"):
        sys.stderr.write(f"hora: {message}\n")  # one write, so that ranks do not interleave
        sys.stderr.flush()
