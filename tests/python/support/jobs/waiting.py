"""Polling with a timeout, for conditions that have no event to wait for."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(condition: Callable[[], T], what: str, timeout_s: float = 60) -> T:
    """Returns the first true result of ``condition``. ``what`` names it in the timeout error."""
    deadline = time.monotonic() + timeout_s
    interval_s = 0.001
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s:g} s waiting for {what}"
        time.sleep(interval_s)
        interval_s = min(2 * interval_s, 0.02)
    return result
