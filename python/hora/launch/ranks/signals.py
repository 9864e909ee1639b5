"""Delivery of signals to the event loop, as bytes on a pipe."""

from __future__ import annotations

import os
import signal

TERMINATION_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
# The signals that the ranks get for Ctrl-Z and fg. SIGTSTP cannot stop a rank in its own session.
JOB_CONTROL = {signal.SIGTSTP: signal.SIGSTOP, signal.SIGCONT: signal.SIGCONT}


def launcher_signals() -> set[signal.Signals]:
    """Returns the signals to handle, except those inherited as ignored, such as under nohup."""
    wanted = {*TERMINATION_SIGNALS, *FORWARDED_SIGNALS, *JOB_CONTROL}
    return {s for s in wanted if signal.getsignal(s) is not signal.SIG_IGN} | {signal.SIGCHLD}


def is_in_slurm_job() -> bool:
    """Returns whether Slurm may signal this process.

    Slurm sends SIGTERM to several processes of a job, in any order and sometimes repeatedly. It
    kills the launcher as soon as the batch script exits. Neither may shorten the grace period.
    """
    return "SLURM_JOB_ID" in os.environ


class SignalPipe:
    """Owns the process's wakeup descriptor; main thread only; ``read`` never blocks."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(self._write_end, warn_on_full_buffer=False)
        watched = launcher_signals()
        for signum in watched:
            # Python writes to the wakeup descriptor only for signals with a handler.
            signal.signal(signum, lambda *_: None)
        # The supervisor blocked these signals before the fork, so that none is lost.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, watched)

    def fileno(self) -> int:
        """Returns the descriptor to register with a selector."""
        return self._read_end

    def read(self) -> list[int]:
        """Returns the signals that have arrived since the last call, in order."""
        try:
            return list(os.read(self._read_end, 4096))
        except BlockingIOError:
            return []
