"""Periodic, non-blocking execution of the user's host discovery script."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from hora.errors import UsageError
from hora.launch.options.hosts import Host, HostScript, read_output
from hora.launch.ranks.process_tree import die_with_parent

_INTERVAL_S = 1.0
_TIMEOUT_S = 30.0


class Discovery:
    """Owns the running script. Main thread only; no method blocks.

    ``on_hosts`` receives the hosts after each successful run. ``warn`` receives a message when the
    script starts to fail; the previous hosts then remain in effect.
    """

    def __init__(
        self,
        script: HostScript,
        selector: selectors.BaseSelector,
        on_hosts: Callable[[Sequence[Host]], None],
        warn: Callable[[str], None],
    ) -> None:
        self._script = script
        self._selector = selector
        self._on_hosts = on_hosts
        self._warn = warn
        self._process: subprocess.Popen[bytes] | None = None
        self._output = bytearray()
        self._due = time.monotonic() + _INTERVAL_S  # the next start, or the script's deadline
        self._last_error = ""

    def seconds_left(self) -> float:
        """Returns the time until ``tick`` has work to do."""
        return max(0.0, self._due - time.monotonic())

    def tick(self) -> None:
        """Starts the script when it is due, and kills a script that has timed out."""
        if self.seconds_left() > 0:
            return
        if self._process:
            self._fail(f"timed out after {_TIMEOUT_S:g} s")
            self.close()
            return
        try:
            self._process = self._script.start(preexec_fn=partial(die_with_parent, os.getpid()))
        except OSError as error:
            self._fail(error.strerror or str(error))
            self._due = time.monotonic() + _INTERVAL_S
            return
        assert self._process.stdout
        self._output = bytearray()
        self._due = time.monotonic() + _TIMEOUT_S
        self._selector.register(self._process.stdout, selectors.EVENT_READ, self._read)

    def on_reaped(self, statuses: Mapping[int, int]) -> None:
        """Handles the script's exit if its pid is among the wait ``statuses``."""
        if self._process is None or self._process.pid not in statuses:
            return
        read_output(self._process, self._output)  # the rest of it
        self._process.returncode = os.waitstatus_to_exitcode(statuses[self._process.pid])
        self._finish(self._process.returncode)

    def _finish(self, exit_code: int) -> None:
        self.close()
        try:
            hosts = self._script.parse_output(bytes(self._output), exit_code)
        except UsageError as error:
            self._fail(str(error))
            return
        self._last_error = ""
        self._on_hosts(hosts)

    def close(self) -> None:
        """Kills the script if it is running."""
        if self._process:
            assert self._process.stdout
            self._selector.unregister(self._process.stdout)
            self._process.stdout.close()
            if self._process.returncode is None:
                self._process.returncode = -signal.SIGKILL  # the event loop reaps it
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process = None
        self._due = time.monotonic() + _INTERVAL_S

    def _read(self) -> None:
        assert self._process
        if not read_output(self._process, self._output):
            self._finish(0)  # reports the size

    def _fail(self, message: str) -> None:
        if message != self._last_error:
            self._warn(f"{self._script.label}: {message}; keeping the current hosts")
        self._last_error = message
