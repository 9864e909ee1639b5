"""The program of each rank. It runs the functions that the driver sends (see jobs.py).

Horovod's ranks have Python 3.9 and no hora, which limits the modules that those functions import.
"""

from __future__ import annotations

import gc
import importlib
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from importlib import metadata
from multiprocessing.connection import Client
from typing import Any

from benchmarks.cluster.ranks import serve

Call = Callable[[], object]
# Each sum in place multiplies the values by the number of ranks. On up to 8, they stay finite.
CALLS_PER_RESET = 40


@dataclass(frozen=True)
class InPlaceCall:
    """A call that overwrites its input, and the untimed function that restores that input."""

    run: Call
    reset: Call


rank, size = 0, 1
hvd: Any = None  # hora.torch or horovod.torch, after init()
prepared: list[InPlaceCall] = []  # the calls of the current row
barrier: Call = lambda: None  # noqa: E731 - init() replaces it


def init(library: str) -> None:
    """Initializes "hora", "horovod" or "mpi"."""
    global rank, size, barrier, hvd  # noqa: PLW0603
    if library == "mpi":
        from mpi4py.MPI import COMM_WORLD

        rank = COMM_WORLD.rank
        size = COMM_WORLD.size
        barrier = COMM_WORLD.Barrier
    else:
        hvd = importlib.import_module(f"{library}.torch")
        hvd.init()
        rank = hvd.rank()
        size = hvd.size()
        barrier = hvd.barrier


def describe_hora() -> str:
    """Returns which hora and which PyTorch this interpreter imports."""
    hora = importlib.import_module("hora")
    return f"{hora.__version__} in {hora.__path__[0]}, with PyTorch {metadata.version('torch')}"


def prepare(make_call: Callable[..., Call | InPlaceCall], *args: Any) -> int:
    """Creates a call, which checks its result once, and returns its index in ``prepared``."""
    call = make_call(*args)
    prepared.append(call if isinstance(call, InPlaceCall) else InPlaceCall(call, lambda: None))
    return len(prepared) - 1


def time_calls(index: int, count: int) -> float:
    """Returns the seconds per call of ``count`` consecutive calls, after a warmup."""
    call = prepared[index]
    call.reset()
    barrier()
    warmup = 1 + count // 5
    _seconds_of(call, 0, warmup)
    return _seconds_of(call, warmup, warmup + count) / count


def _seconds_of(call: InPlaceCall, first: int, end: int) -> float:
    """Returns the time of the calls with these numbers, without that of the resets among them."""
    run = call.run
    seconds = 0.0
    while first < end:
        if first and first % CALLS_PER_RESET == 0:
            call.reset()
        calls = min(end - first, CALLS_PER_RESET - first % CALLS_PER_RESET)
        start = time.perf_counter()
        for _ in range(calls):
            run()
        seconds += time.perf_counter() - start
        first += calls
    return seconds


def idle_percent(seconds: float) -> float:
    """Returns the percentage of a core that this process uses while its main thread sleeps."""
    barrier()
    start = time.process_time()
    time.sleep(seconds)
    return 100 * (time.process_time() - start) / seconds


def release() -> None:
    """Frees the prepared calls."""
    prepared.clear()
    gc.collect()


def main() -> None:
    with Client(sys.argv[1]) as driver:
        serve(driver)
