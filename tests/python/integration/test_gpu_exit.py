"""Callbacks from engine threads into Python at process exit, on a simulated GPU."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2] / "python"
sys.path.insert(0, str(ROOT))
import simulated_gpu  # noqa: E402 - needs the path above

FOLDER = simulated_gpu.plugin_folder()
DEADLINE_S = 300

pytestmark = [
    pytest.mark.cpu_bound,
    pytest.mark.skipif(FOLDER is None, reason="no simulated hora_cuda.so (make build)"),
]

# The engine is never shut down, so its threads run until the process exits.
PREAMBLE = """
import atexit, sys, threading, time

@atexit.register  # registered before hora is imported, so it runs after hora's exit hooks
def after_hora():
    last_of_all()

last_of_all = lambda: None
import simulated_gpu, torch
from pathlib import Path
from hora import _core
from hora.core import exit_hooks
import hora.torch as hvd

gpu = simulated_gpu.Gpu(Path(sys.argv[1]))
hvd.init()
atexit.unregister(exit_hooks.shutdown_engine)
operand = simulated_gpu.GpuTensor(torch.ones(4))

def gather(name):
    return _core.submit(name, operand, None, _core.Options(_core.ALLGATHER))
"""

EXIT_DURING_ALLOCATION = """
inside = threading.Event()
ending = threading.Event()

def main_runs_python():
    return threading.main_thread().ident in sys._current_frames()

def allocate(*which):
    inside.set()
    assert ending.wait(30)
    deadline = time.monotonic() + 30
    while main_runs_python() and time.monotonic() < deadline:
        time.sleep(0.001)
    tensor = gpu.allocate(*which)
    print("allocated", flush=True)
    return tensor

_core.set_cuda_callbacks(gpu.current, allocate, gpu.record)
handle = gather("last")
assert inside.wait(30)
atexit.register(ending.set)  # last, so it runs first
"""

ALLOCATE_AFTER_EXIT_HOOKS = """
_core.set_cuda_callbacks(gpu.current, gpu.allocate, gpu.record)
gather("first").wait()

def last_of_all():
    try:
        gather("late").wait()
    except Exception as error:
        print(f"{type(error).__name__}: {error}", flush=True)
"""


def run(script):
    path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    variables = {
        "PYTHONPATH": path,
        "HORA_PLUGIN_DIRECTORY": str(FOLDER),
        "HORA_GPU_BACKEND": "staged",
    }
    result = subprocess.run(
        [sys.executable, "-c", PREAMBLE + script, str(FOLDER)],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_exit_waits_for_allocation_in_progress():
    assert run(EXIT_DURING_ALLOCATION) == "allocated\n"


def test_allocation_after_exit_hooks_fails():
    assert "Python is shutting down" in run(ALLOCATE_AFTER_EXIT_HOOKS)
