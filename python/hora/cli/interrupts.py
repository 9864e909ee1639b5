"""Lets a command that has started a job end that job when it gets a terminating signal."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

from hora.launch.ranks.signals import TERMINATION_SIGNALS


class Interrupted(BaseException):
    """Raised by the handler of a terminating signal. Its argument is the signal's number."""


@contextmanager
def raise_on_signal() -> Iterator[None]:
    """Turns the first terminating signal into an exception, and ignores further ones."""

    def interrupt(signum: int, _frame: object) -> None:
        for ignored in TERMINATION_SIGNALS:
            signal.signal(ignored, signal.SIG_IGN)
        raise Interrupted(signum)

    # Under nohup, SIGHUP stays ignored.
    is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    handled = [each for each in TERMINATION_SIGNALS if not (each == signal.SIGHUP and is_nohup)]
    previous = {signum: signal.signal(signum, interrupt) for signum in handled}
    try:
        yield
    finally:
        for signum, handler in previous.items():
            signal.signal(signum, handler)
