"""Fails a pending rendezvous when a rank exits, so that its peers do not wait for the timeout."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Mapping

from hora.errors import HoraError
from hora.membership import native
from hora.membership.launcher_protocol import PeerExited, RendezvousEndpoint
from hora.membership.store import export_settings

_JOIN_TIMEOUT_S = 3.0
# Ranks often fail together. The delay lets them report their own, more precise errors first.
_DELAY_S = 1.0


class PeerFailureNotifier:
    """Reports the first exited rank of one generation at its rendezvous endpoint.

    A background thread sends the report after one second, or at ``close``. The report has no effect
    if the rendezvous is complete or the rank has already reported its own error. Main thread only.
    """

    def __init__(self, endpoint: RendezvousEndpoint, size: int, environ: Mapping[str, str]) -> None:
        self._endpoint = endpoint
        self._size = size
        self._environ = environ
        self._thread: threading.Thread | None = None
        self._skip_delay = threading.Event()
        self._is_cancelled = False

    def notify(self, peer: PeerExited) -> None:
        """Schedules the report without blocking. Only the first call has an effect."""
        if self._thread is None and self._size > 1:
            self._thread = threading.Thread(target=self._send, args=(peer,), daemon=True)
            self._thread.start()

    def cancel(self) -> None:
        """Drops a pending report, because no rank waits at this endpoint any more."""
        self._is_cancelled = True
        self._skip_delay.set()

    def close(self) -> None:
        """Sends a pending report now. Waits for delivery to a store, which other nodes may use."""
        self._skip_delay.set()
        if self._thread and self._endpoint.store:
            self._thread.join(_JOIN_TIMEOUT_S)

    def _send(self, peer: PeerExited) -> None:
        self._skip_delay.wait(_DELAY_S)
        if not self._is_cancelled:
            with contextlib.suppress(HoraError, OSError, RuntimeError):
                export_settings(self._environ)
                point = self._endpoint
                native.report_init_failure(
                    point.store,
                    point.rendezvous,
                    point.job_id,
                    bytes.fromhex(point.key),
                    peer.rank,
                    peer.description,
                    exited=True,
                )
