"""The threads of hora leave signals to the program, and do not pass their mask to its children."""

from __future__ import annotations

import sys

import pytest
from support.jobs import launched
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended

_PROGRAM = """
import signal, subprocess
from pathlib import Path
from hora import _core

def blocked(status):
    mask = int(status.partition("SigBlk:")[2].split()[0], 16)
    return {number for number in range(1, 65) if mask >> (number - 1) & 1}

def threads():
    return set(Path("/proc/self/task").iterdir())

foreign = threads()
hvd.init()
_core.start_timeline(f"{sys.argv[1]}/{hvd.rank()}.json", False, 0)
hvd.allreduce_(hvd.ones(1 << 20), name="sum", op=hvd.Sum)
masks = [blocked((thread / "status").read_text()) for thread in threads() - foreign]
masks = [mask for mask in masks if 32 not in mask]  # glibc blocks it while a thread starts
assert masks
for mask in masks:
    assert mask >= {signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGCHLD}, mask
    assert not mask & {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL}, mask
assert not blocked(subprocess.check_output(["cat", "/proc/self/status"], text=True))
hvd.shutdown()
"""


def test_threads_block_asynchronous_signals_but_child_processes_do_not(tmp_path):
    launched.run("-np", 2, sys.executable, "-c", BARE + _PROGRAM, tmp_path, timeout_s=120)
