"""Asks the user's script again and again which hosts there are."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from hora.errors import UsageError
from hora.launch.options.hosts import Host, HostScript
from hora.launch.ranks.process_tree import die_with_parent

_EVERY_S = 1.0
_LIMIT_S = 30.0
_MOST_BYTES = 1 << 20


class Discovery:
    """Owns the running script. Main thread only; nothing blocks.

    ``found`` gets the hosts each time that it has named them; ``note`` a line when the script
    begins to fail: the hosts of the last time then hold on.
    """

    def __init__(
        self,
        script: HostScript,
        selector: selectors.BaseSelector,
        found: Callable[[Sequence[Host]], None],
        note: Callable[[str], None],
    ) -> None:
        self._script = script
        self._selector = selector
        self._found = found
        self._note = note
        self._process: subprocess.Popen[bytes] | None = None
        self._text = b""
        self._due = time.monotonic() + _EVERY_S  # to start it, or to give it up
        self._problem = ""

    def seconds_left(self) -> float:
        """Until ``tick`` has something to do."""
        return max(0.0, self._due - time.monotonic())

    def tick(self) -> None:
        """Starts the script when it is time, and ends one that takes too long."""
        if self.seconds_left() > 0:
            return
        if self._process:
            self._fail(f"it did not end within {_LIMIT_S:g} s")
            self.close()
            return
        try:
            self._process = subprocess.Popen(
                [self._script.path], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                start_new_session=True,
                preexec_fn=partial(die_with_parent, os.getpid()),  # noqa: PLW1509
            )  # fmt: skip
        except OSError as error:
            self._fail(error.strerror or str(error))
            self._due = time.monotonic() + _EVERY_S
            return
        assert self._process.stdout
        self._text = b""
        self._due = time.monotonic() + _LIMIT_S
        os.set_blocking(self._process.stdout.fileno(), False)
        self._selector.register(self._process.stdout, selectors.EVENT_READ, self._read)

    def reaped(self, statuses: Mapping[int, int]) -> None:
        """Children of the launcher have ended, the script perhaps."""
        if self._process is None or self._process.pid not in statuses:
            return
        self._read()  # what it has said at last
        self._process.returncode = os.waitstatus_to_exitcode(statuses[self._process.pid])
        code, text = self._process.returncode, self._text
        self.close()
        if code:
            self._fail(f"exit code {code}" if code > 0 else f"signal {-code}")
            return
        try:
            hosts = self._script.parse_output(text)
        except UsageError as error:
            self._fail(str(error))
            return
        self._problem = ""
        self._found(hosts)

    def close(self) -> None:
        """Ends the script if it runs."""
        if self._process:
            assert self._process.stdout
            self._selector.unregister(self._process.stdout)
            self._process.stdout.close()
            if self._process.returncode is None:
                self._process.returncode = -signal.SIGKILL  # somebody else reaps it
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process = None
        self._due = time.monotonic() + _EVERY_S

    def _read(self) -> None:
        assert self._process and self._process.stdout
        while len(self._text) < _MOST_BYTES and (data := self._process.stdout.read(1 << 16)):
            self._text += data

    def _fail(self, problem: str) -> None:
        if problem != self._problem:
            self._note(f"--host-discovery-script {self._script.path}: {problem}; the hosts stay")
        self._problem = problem
