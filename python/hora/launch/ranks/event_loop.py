"""One iteration of an event loop whose selector holds a handler for each descriptor."""

from __future__ import annotations

import selectors


def min_timeout(*timeouts: float | None) -> float | None:
    """Returns the shortest timeout. None stands for no timeout."""
    return min((timeout for timeout in timeouts if timeout is not None), default=None)


def handle_ready(selector: selectors.BaseSelector, timeout_s: float | None) -> None:
    """Waits up to ``timeout_s`` and calls the handlers of the ready descriptors.

    Skips the event of a descriptor that an earlier handler has unregistered.
    """
    for key, _ in selector.select(timeout_s):
        if selector.get_map().get(key.fd) is key:
            key.data()
