"""The clock of ``shares="auto"``, which measures a rank's own work without its waits for others."""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque

import torch

from hora import _core
from hora.torch_patches.dynamo import never_compile

_GPU_LAG = 2
_MAX_EVENTS = 4096  # per lap; limits the memory if the script makes no further divided call


def lag_of(device: torch.device) -> int:
    """Returns by how many laps the results are late, because the host does not wait for a GPU."""
    return _GPU_LAG if device.type == "cuda" else 0


class OwnTime:
    """Measures laps, each from one call of ``lap`` to the next. No method blocks."""

    def __init__(self) -> None:
        self._context: tuple[torch.device, int] | None = None
        self._clock: _HostClock | _StreamClock = _HostClock()

    def lap(self, device: torch.device) -> float | None:
        """Starts a lap, and returns the rank's own seconds in an earlier one.

        Call ``n`` returns the lap that call ``n - 1 - lag_of(device)`` has started, or None if that
        lap has no measurement. Another device or thread restarts the measurement.
        """
        if (context := (device, threading.get_ident())) != self._context:
            self._context = context
            self._clock = _StreamClock(device) if device.type == "cuda" else _HostClock()
        return self._clock.lap()


class _HostClock:
    """Measures wall-clock time, so that the time lost to other processes counts as work."""

    def __init__(self) -> None:
        self._start_s: float | None = None

    def lap(self) -> float | None:
        start_s = self._start_s
        self._start_s = time.perf_counter() - _core.thread_wait_seconds()
        return None if start_s is None else self._start_s - start_s


class _StreamClock:
    """Measures time on the CUDA stream that is current at the start of a lap.

    The events of a lap alternate between the start and the end of own work. Two of them enclose
    each wait of the stream, and each wait of the host, which counts only while the stream is idle.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.current_stream(device)
        self._events: list[torch.cuda.Event] = []  # empty if the present lap has no measurement
        self._laps: deque[list[torch.cuda.Event]] = deque(maxlen=_GPU_LAG + 1)

    def lap(self) -> float | None:
        self.mark(is_work_end=True)
        self._laps.append(self._events)
        self._stream = torch.cuda.current_stream(self._device)
        self._events = [self._record()]
        _running_clocks.add(self)
        _core.set_wait_observer(_observe_wait)
        events = self._laps[0]
        if len(self._laps) <= _GPU_LAG or not events:
            return None
        if not events[-1].query():  # type: ignore[no-untyped-call]
            return None
        intervals = zip(events[::2], events[1::2], strict=True)
        return float(sum(start.elapsed_time(end) for start, end in intervals)) / 1000

    def mark(self, *, is_work_end: bool) -> None:
        """Records an event, or discards the lap if the end of an interrupted wait is missing."""
        is_working = len(self._events) % 2 == 1
        is_valid = is_working == is_work_end and 0 < len(self._events) < _MAX_EVENTS
        if is_valid and not torch.cuda.is_current_stream_capturing():
            self._events.append(self._record())
        else:
            self._events = []
            _running_clocks.discard(self)

    def _record(self) -> torch.cuda.Event:
        event = torch.cuda.Event(enable_timing=True)  # type: ignore[no-untyped-call]
        event.record(self._stream)
        return event


_running_clocks: weakref.WeakSet[_StreamClock] = weakref.WeakSet()


@never_compile
def _observe_wait(is_start: bool) -> None:
    for clock in list(_running_clocks):
        clock.mark(is_work_end=is_start)
    if not _running_clocks:
        _core.set_wait_observer(None)
