"""Reports to horarun that the script of an elastic job has handled SIGTERM.

A preemption handler usually exits with status 0, as a script does that has finished. The signal
distinguishes the two, but the launcher cannot observe a signal that another process sends.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import signal
import socket
import struct
from collections.abc import Callable
from types import FrameType
from typing import Any

from hora.errors import HoraError
from hora.membership.detect import is_elastic, session
from hora.membership.launcher_protocol import Message, SigtermHandled, SigtermReceived, send_message
from hora.membership.launchers import horarun

_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


class _ReportingHandler:
    """A script's handler of SIGTERM. The script never sees this wrapper."""

    calls = 0

    def __init__(self, handler: Callable[[int, FrameType | None], Any]) -> None:
        self.handler = handler

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        _ReportingHandler.calls += 1
        _report(SigtermReceived())
        self.handler(signum, frame)
        _report(SigtermHandled())


def report_sigterm() -> None:
    """Wraps the current and all later handlers of SIGTERM, if the job is elastic."""
    if is_elastic():
        _patch_signal_module()


def count_sigterms() -> int:
    """Returns how often a handler of SIGTERM has started since ``report_sigterm``."""
    return _ReportingHandler.calls


@functools.cache
def _patch_signal_module() -> None:
    # The functions of ``signal`` call these, also if the script has imported them by name.
    module: Any = importlib.import_module("_signal")
    set_handler = module.signal
    get_handler = module.getsignal

    def set_reporting_handler(signum: int, handler: Any) -> Any:
        if signum == signal.SIGTERM and callable(handler):
            handler = _ReportingHandler(handler)
        return _unwrap(set_handler(signum, handler))

    module.signal = set_reporting_handler
    module.getsignal = lambda signum: _unwrap(get_handler(signum))
    if callable(current := signal.getsignal(signal.SIGTERM)):
        with contextlib.suppress(ValueError):  # only the main thread may set a handler
            signal.signal(signal.SIGTERM, current)


def _unwrap(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _ReportingHandler) else handler


def _report(message: Message) -> None:
    with contextlib.suppress(HoraError, OSError, ValueError):  # the handler must run in any case
        if session.job:
            session.send_to_launcher(message)
        elif is_elastic():
            _send_before_init(message)


def _send_before_init(message: Message) -> None:
    """Sends on the inherited socket if this is the launcher's child, and not a rank's worker."""
    descriptor = int(os.environ[horarun.VARIABLE])
    with socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_SEQPACKET) as channel:
        credentials = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        launcher_pid, _, _ = _CREDENTIALS.unpack(credentials)
        if launcher_pid == os.getppid():
            send_message(channel, message)
