"""How long this rank works in each step, which is what all ranks have in common but for waiting."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter

__all__ = ["Stopwatch", "stopwatch"]


class Stopwatch:
    """Adds up how long this rank has waited for others, while somebody wants to know.

    Whoever hands out batches starts and reads it; an optimizer says when it waits. Main thread.
    """

    def __init__(self) -> None:
        self.is_running = False
        self.waited_s = 0.0

    @contextmanager
    def waiting(self, settle: Callable[[], None]) -> Iterator[None]:
        """Within it this rank waits; ``settle`` blocks until a GPU has done what it was given."""
        settle()
        began = perf_counter()
        try:
            yield
            settle()
        finally:
            self.waited_s += perf_counter() - began


stopwatch = Stopwatch()
