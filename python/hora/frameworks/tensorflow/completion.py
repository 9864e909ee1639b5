"""Lets a graph wait for any number of collectives with one thread.

``QueueDequeueV2`` is an asynchronous kernel without a thread of its own. Each collective in flight
has an empty queue, and the completion thread adds an element when the collective has completed.
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import threading
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from hora import _core
from hora._internal.service_thread import asynchronous_signals_blocked
from hora.errors import HoraError

# The thread blocks on the oldest collective, and polls the others at an increasing interval.
_MIN_POLL_INTERVAL_S = 0.001
_MAX_POLL_INTERVAL_S = 0.016


class Signal:
    """A queue that receives one element for each completed collective.

    Attributes:
        serialized: The handle of the queue as bytes, which a Python operation can return.
    """

    _numbers = itertools.count()

    def __init__(self) -> None:
        name = f"hora.signal.{next(self._numbers)}"
        with tf.device("/CPU:0"):
            self._queue = tf.raw_ops.FIFOQueueV2(component_types=[tf.bool], shared_name=name)
            self._element = tf.constant(True)
            self.serialized: bytes = tf.io.serialize_tensor(self._queue).numpy()

    def set(self) -> None:
        """Completes the operation that waits for this signal."""
        tf.raw_ops.QueueEnqueueV2(handle=self._queue, components=[self._element])


def wait_for(serialized: Any) -> Any:
    """Returns a graph operation that completes when the serialized signal has been set."""
    queue = tf.io.parse_tensor(serialized, tf.resource)
    return tf.raw_ops.QueueDequeueV2(handle=queue, component_types=[tf.bool])[0]


class CompletionThread:
    """Sets the signals of completed collectives. Starts on first use. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._pending: dict[Signal, Sequence[_core.Handle]] = {}
        self._free: list[Signal] = []
        self._thread: threading.Thread | None = None
        self._is_stopping = False

    def watch(self, handles: Sequence[_core.Handle]) -> Signal:
        """Returns a signal that is set when all handles have completed."""
        with self._changed:
            signal = self._free.pop() if self._free else Signal()
            self._pending[signal] = handles
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="hora-graphs", daemon=True)
                with asynchronous_signals_blocked():
                    self._thread.start()
                atexit.register(self._stop, self._thread)
            self._changed.notify()
        return signal

    def release(self, signal: Signal) -> None:
        """Makes a signal available again after a graph has waited for it."""
        with self._changed:
            self._free.append(signal)

    def _run(self) -> None:
        _core.mark_background_thread()
        interval_s = _MIN_POLL_INTERVAL_S
        while pending := self._wait_for_pending():
            if oldest := _incomplete(pending[0][1]):
                with contextlib.suppress(HoraError):  # The graph reports a failure.
                    oldest[0].wait(interval_s)
            completed = [signal for signal, handles in pending if not _incomplete(handles)]
            for signal in completed:
                with self._changed:
                    del self._pending[signal]
                signal.set()
            interval_s = min(2 * interval_s, _MAX_POLL_INTERVAL_S)
            if completed:
                interval_s = _MIN_POLL_INTERVAL_S

    def _wait_for_pending(self) -> list[tuple[Signal, Sequence[_core.Handle]]]:
        """Returns the collectives in flight, the oldest first, or nothing if the process exits."""
        with self._changed:
            self._changed.wait_for(lambda: self._pending or self._is_stopping)
            return [] if self._is_stopping else list(self._pending.items())

    def _stop(self, thread: threading.Thread) -> None:
        """Joins the thread, which would abort the process if Python ended it inside TensorFlow."""
        with self._changed:
            self._is_stopping = True
            self._changed.notify()
        thread.join()


def _incomplete(handles: Sequence[_core.Handle]) -> list[_core.Handle]:
    return [handle for handle in handles if not handle.completed()]
