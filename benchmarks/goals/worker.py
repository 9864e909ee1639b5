"""The program of each rank. It runs the functions that the driver sends (see jobs.py).

Horovod's ranks have Python 3.9 and no hora, which limits the modules that those functions import.
"""

from __future__ import annotations

import gc
import importlib
import sys
import time
from collections.abc import Callable
from importlib import metadata
from multiprocessing.connection import Client
from typing import Any

from benchmarks.cluster.ranks import serve

Call = Callable[[], object]

rank, size = 0, 1
hvd: Any = None  # hora.torch or horovod.torch, after init()
prepared: list[Call] = []  # the calls of the current row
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


def prepare(make_call: Callable[..., Call], *args: Any) -> int:
    """Creates a call, which checks its result once, and returns its index in ``prepared``."""
    prepared.append(make_call(*args))
    return len(prepared) - 1


def time_calls(index: int, count: int) -> float:
    """Returns the seconds per call of ``count`` consecutive calls, after a warmup."""
    call = prepared[index]
    barrier()
    for _ in range(1 + count // 5):
        call()
    start = time.perf_counter()
    for _ in range(count):
        call()
    return (time.perf_counter() - start) / count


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
