"""One turn of an event loop whose selector holds a handler for each descriptor."""

from __future__ import annotations

import selectors


def handle_ready(selector: selectors.BaseSelector, wait_s: float | None) -> None:
    """Waits for at most ``wait_s`` and calls the handlers of what is ready.

    A handler may close what others wait for: their events are of the past then, and are left out.
    """
    for key, _ in selector.select(wait_s):
        if selector.get_map().get(key.fd) is key:
            key.data()
