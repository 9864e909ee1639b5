"""Functions with which the programs of test_large_hosts.py observe the helper threads."""

import os
import time
from pathlib import Path


def helpers():
    found = []
    for task in Path("/proc/self/task").iterdir():
        try:
            if (task / "comm").read_text() == "hora-helper\n":
                found.append(task)
        except OSError:  # the thread has exited
            pass
    return found


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        os.sched_yield()
