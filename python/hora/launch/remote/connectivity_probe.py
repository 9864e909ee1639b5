"""An agent's test of the data network between its host and the other hosts of an elastic job."""

from __future__ import annotations

import contextlib
import errno
import selectors
import socket
from collections.abc import Callable, Mapping
from functools import partial

from hora._internal.running_clock import RunningClock
from hora.membership.store import split_endpoint

_RETRY_INTERVAL_S = 1.0


class ConnectivityProbe:
    """Connects to each target until it succeeds or times out. Main thread only; never blocks.

    No data is exchanged. ``on_done`` receives the names of the targets that were never reached.
    """

    def __init__(
        self,
        selector: selectors.BaseSelector,
        targets: Mapping[str, str],
        timeout_s: float,
        on_done: Callable[[list[str]], None],
    ) -> None:
        """``targets`` maps names to "ip:port". The first ``tick`` starts the attempts."""
        self._selector = selector
        self._pending = dict(targets)
        self._attempts: dict[str, socket.socket] = {}
        self._timeout_s = timeout_s
        self._on_done = on_done
        self._clock = RunningClock()
        self._retry_at = 0.0
        self._is_closed = False

    def seconds_left(self) -> float | None:
        """Returns the time until ``tick`` has work to do, or None once the probe has ended."""
        due = min(self._retry_at, self._timeout_s)
        return None if self._is_closed else self._clock.limit(due - self._clock.now())

    def tick(self) -> None:
        """Reports the result, or starts new attempts if they are due."""
        if self._is_closed:
            return
        now = self._clock.now()
        if not self._pending or now >= self._timeout_s:
            self.close()
            self._on_done(sorted(self._pending))
        elif now >= self._retry_at:
            self._retry_at = now + _RETRY_INTERVAL_S
            for name in self._pending:
                self._end_attempt(name)
                self._connect(name)

    def close(self) -> None:
        """Ends the probe without a result."""
        self._is_closed = True
        for name in list(self._attempts):
            self._end_attempt(name)

    def _connect(self, name: str) -> None:
        address, port = split_endpoint(self._pending[name])
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with contextlib.suppress(OSError):  # out of descriptors; the next attempt may succeed
            attempt = self._attempts[name] = socket.socket(family)
            attempt.setblocking(False)
            self._selector.register(attempt, selectors.EVENT_WRITE, partial(self._on_result, name))
            if attempt.connect_ex((address, port)) not in (0, errno.EINPROGRESS):
                self._end_attempt(name)

    def _on_result(self, name: str) -> None:
        with contextlib.suppress(OSError):
            self._attempts[name].getpeername()  # raises unless the socket is connected
            del self._pending[name]
        self._end_attempt(name)

    def _end_attempt(self, name: str) -> None:
        if attempt := self._attempts.pop(name, None):
            self._selector.unregister(attempt)
            attempt.close()


def answer_probe(listener: socket.socket) -> None:
    """Accepts one connection on a non-blocking listener and closes it unread."""
    with contextlib.suppress(OSError):
        listener.accept()[0].close()
