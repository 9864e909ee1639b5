"""Sends values from the ranks to the ``callbacks`` that the driver passed to ``run``."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

__all__ = ["log"]

_queue: Any = None  # the driver's queue, in an actor whose function runs with callbacks


def log(info_dict: Any) -> None:
    """Passes a picklable value to every callback in the driver. Does nothing without callbacks."""
    if _queue is not None:
        _queue.put([info_dict])


@contextlib.contextmanager
def logging_to(
    callbacks: Sequence[Callable[[Any], object]] | None, function: Callable[[Any], Any]
) -> Iterator[Callable[[Any], Any]]:
    """Yields ``function`` wrapped so that its ``log`` calls reach ``callbacks``.

    The callbacks run on a thread of the driver. The exit waits for them and raises their error.
    """
    if not callbacks:
        yield function
        return
    from ray.util.queue import Queue

    queue = Queue(actor_options={"num_cpus": 0})

    def consume() -> None:
        while entry := queue.get():  # an empty entry marks the end
            for callback in callbacks:
                callback(entry[0])

    with contextlib.ExitStack() as stack:
        stack.callback(queue.shutdown)
        consumer = stack.enter_context(ThreadPoolExecutor(1)).submit(consume)
        stack.callback(queue.put, [])
        yield lambda executable: _call_with_queue(queue, function, executable)
    consumer.result()


def _call_with_queue(queue: Any, function: Callable[[Any], Any], executable: Any) -> Any:
    global _queue  # noqa: PLW0603
    _queue = queue
    try:
        return function(executable)
    finally:
        _queue = None
