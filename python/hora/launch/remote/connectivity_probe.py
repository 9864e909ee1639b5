"""An agent's test of the data network between its host and the other hosts of an elastic job."""

from __future__ import annotations

import contextlib
import errno
import selectors
import socket
from collections.abc import Callable, Mapping
from functools import partial

from hora._internal.running_clock import RunningClock
from hora.membership.offers import candidates
from hora.membership.store import split_endpoint

_RETRY_INTERVAL_S = 1.0


class ConnectivityProbe:
    """Connects to each target until it succeeds or times out. Main thread only; never blocks.

    A target is reached if one of its addresses is. No data is exchanged.
    ``on_done`` receives the names of the targets that were never reached.
    """

    def __init__(
        self,
        selector: selectors.BaseSelector,
        targets: Mapping[str, str],
        timeout_s: float,
        on_done: Callable[[list[str]], None],
    ) -> None:
        """``targets`` maps names to offers. The first ``tick`` starts the attempts."""
        self._selector = selector
        self._pending = {name: candidates(offer) for name, offer in targets.items()}
        self._attempts: dict[tuple[str, str], socket.socket] = {}  # by name and address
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
            self._end_attempts()
            for name, addresses in self._pending.items():
                for address in addresses:
                    self._connect((name, address))

    def close(self) -> None:
        """Ends the probe without a result."""
        self._is_closed = True
        self._end_attempts()

    def _connect(self, key: tuple[str, str]) -> None:
        address, port = split_endpoint(key[1])
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with contextlib.suppress(OSError):  # out of descriptors; the next attempt may succeed
            attempt = self._attempts[key] = socket.socket(family)
            attempt.setblocking(False)
            self._selector.register(attempt, selectors.EVENT_WRITE, partial(self._on_result, key))
            if attempt.connect_ex((address, port)) not in (0, errno.EINPROGRESS):
                self._end_attempt(key)

    def _on_result(self, key: tuple[str, str]) -> None:
        with contextlib.suppress(OSError):
            self._attempts[key].getpeername()  # raises unless the socket is connected
            self._pending.pop(key[0], None)
        self._end_attempt(key)

    def _end_attempts(self) -> None:
        for key in list(self._attempts):
            self._end_attempt(key)

    def _end_attempt(self, key: tuple[str, str]) -> None:
        if attempt := self._attempts.pop(key, None):
            self._selector.unregister(attempt)
            attempt.close()


def answer_probe(listener: socket.socket) -> None:
    """Accepts one connection on a non-blocking listener and closes it unread."""
    with contextlib.suppress(OSError):
        listener.accept()[0].close()
