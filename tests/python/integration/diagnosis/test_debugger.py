"""gdb's backtrace of a waiting rank continues from the waiter's stack to that of its thread."""

from __future__ import annotations

import shutil
import sys

import pytest
from support.jobs import launched
from support.jobs.bare import BARE

pytestmark = pytest.mark.extended

# Two threads of rank 0 wait for rank 1, which attaches gdb. The stack of the main thread lies above
# the waiters' stacks, and that of the later thread below the first of them.
PROGRAM = """
import ctypes, os, subprocess, threading
from support.jobs.waiting import wait_until

PR_SET_PTRACER = 0x59616D61
hvd.init()
pids = hvd.full(2, 0)
pids.values[hvd.rank()] = os.getpid()
waiter, debugger = map(int, hvd.allreduce_(pids, "pids").tolist())
ctypes.CDLL(None).prctl(PR_SET_PTRACER, ctypes.c_ulong(debugger), 0, 0, 0)

def reaches_the_interpreter():
    gdb = ["gdb", "-nx", "-batch", "-iex", "set auto-load python-scripts off"]
    gdb += ["-iex", "set debuginfod enabled off", "-p", str(waiter), "-ex", "thread apply all bt"]
    output = subprocess.run(gdb, stdout=subprocess.PIPE, text=True, check=True).stdout
    threads = output.split("\\nThread ")
    return any("PyEval" in each.partition("<signal handler called>")[2] for each in threads)

def wait():
    hvd.allreduce_(ones(1), "late")

def wait_on_a_new_thread():
    thread = threading.Thread(target=wait)
    thread.start()
    thread.join()

for function in (wait, wait_on_a_new_thread):
    hvd.allreduce_(ones(1), "start")
    if hvd.rank() == 1:
        wait_until(reaches_the_interpreter, "a backtrace across both stacks")
    function()
"""


@pytest.mark.skipif(shutil.which("gdb") is None, reason="needs gdb")
def test_backtrace_of_a_waiting_rank_reaches_the_interpreter():
    launched.run("-np", 2, sys.executable, "-c", BARE + PROGRAM, timeout_s=300)
