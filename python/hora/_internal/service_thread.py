"""Starts threads that leave signals to the program's threads."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

# If a thread blocked a fault, Linux would kill the process without calling its crash handler.
_FAULTS = {
    signal.SIGSEGV,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGTRAP,
    signal.SIGSYS,
}


@contextmanager
def asynchronous_signals_blocked() -> Iterator[None]:
    """Makes the threads that start in this context block the asynchronous signals.

    Such a thread must not run the program's code, whose child processes would inherit the mask.
    """
    # A signal handler may raise an exception in the call that changes the mask.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - _FAULTS)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
