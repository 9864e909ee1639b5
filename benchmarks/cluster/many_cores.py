"""Controls many_cores.c, which emulates a host with many slow cores, in a rank that preloads it."""

from __future__ import annotations

import ctypes
import math

SLOWDOWN = 20  # 16 busy emulated cores then need less than one real core
MAX_CORES = 32  # of all hosts together; more need a greater slowdown
MAIN_THREAD = "main"

ThreadTimes = dict[str, list[float]]  # the seconds of the threads of each name, largest first


class _ThreadTime(ctypes.Structure):
    _fields_ = (("name", ctypes.c_char * 16), ("charged_ns", ctypes.c_int64))


def variables(cores: int) -> dict[str, str]:
    """Returns the environment of the only rank of a host with ``cores`` emulated cores."""
    return {
        "EMULATED_CORES": str(cores),
        "OMP_NUM_THREADS": str(cores),  # as under horarun; torchrun does not limit a single rank
        "HORA_SUMMARY": "0",  # its rare analysis would be more frequent by SLOWDOWN
    }


def slowdown(total_cores: int) -> int:
    """Returns the factor with which two real cores can emulate ``total_cores`` on all hosts."""
    return SLOWDOWN * math.ceil(total_cores / MAX_CORES)


def slow_down(factor: int = SLOWDOWN) -> None:
    """Slows all threads of this process down by ``factor``."""
    ctypes.CDLL(None).SlowDown(factor)


def restore_speed() -> ThreadTimes:
    """Ends the slowdown, and returns the CPU time for which each thread was charged."""
    threads = ctypes.POINTER(_ThreadTime)()
    count = ctypes.CDLL(None).RestoreSpeed(ctypes.byref(threads))
    times: ThreadTimes = {}
    for thread in sorted(threads[:count], key=lambda each: -each.charged_ns):
        if thread.charged_ns:
            name = thread.name.decode() or MAIN_THREAD
            times.setdefault(name, []).append(thread.charged_ns / 1e9)
    return times
