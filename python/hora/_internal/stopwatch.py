"""Measures how long this rank waits for other ranks, to separate that from its compute time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter


class Stopwatch:
    """Accumulates this rank's waiting time while ``is_running``. For the main thread only.

    The batch balancer starts and reads it; the optimizer marks the waits.
    """

    def __init__(self) -> None:
        self.is_running = False
        self.waited_s = 0.0

    @contextmanager
    def waiting(self, synchronize: Callable[[], None]) -> Iterator[None]:
        """Counts the block as waiting time. ``synchronize`` waits for the queued GPU work."""
        synchronize()
        start = perf_counter()
        try:
            yield
            synchronize()
        finally:
            self.waited_s += perf_counter() - start


stopwatch = Stopwatch()
