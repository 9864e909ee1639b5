"""Reports to horarun that the script of an elastic job has handled SIGTERM.

A preemption handler usually exits with status 0, as a script does that has finished. The signal
distinguishes the two, but the launcher cannot observe a signal that another process sends.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import struct
from collections.abc import Iterator

from hora._internal.signal_handlers import wrap_handlers
from hora.errors import HoraError
from hora.membership.detect import is_elastic, session
from hora.membership.launcher_protocol import Message, SigtermHandled, SigtermReceived, send_message
from hora.membership.launchers import horarun

_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid
_sigterms = 0


def report_sigterm() -> None:
    """Wraps the current and all later handlers of SIGTERM, if the job is elastic."""
    if is_elastic():
        wrap_handlers(signal.SIGTERM, _reporting)


def count_sigterms() -> int:
    """Returns how often a handler of SIGTERM has started since ``report_sigterm``."""
    return _sigterms


@contextlib.contextmanager
def _reporting() -> Iterator[None]:
    global _sigterms  # noqa: PLW0603
    _sigterms += 1
    _report(SigtermReceived())
    yield
    _report(SigtermHandled())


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
