#!/usr/bin/env python3
"""Verifies that the tests on simulated GPUs catch deliberately planted bugs.

For each bug, changes one file in a copy of the installed package, runs a test of `make test-cuda`
with that copy, and prints the first violation. The installation stays unchanged.

Usage: tools/planted_cuda_bugs.py [BUG...]   (after `make test-cuda`; the default is all bugs)
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import hora

ROOT = Path(__file__).resolve().parent.parent


class Bug(NamedTuple):
    """The replacement of ``correct`` with ``faulty`` in a file of the package."""

    test: str
    backend: str
    source: str
    correct: str
    faulty: str


BUGS = {
    "event-wait-removed": Bug(
        "test_process_groups.py::test_wait_on_another_stream_covers_a_strided_output",
        "staged",
        "torch/distributed/output_copy.py",
        "torch.cuda.current_stream(self._stream.device).wait_event(self._event)",
        "pass",
    ),
    "record-stream-removed": Bug(
        "test_memory.py::test_gathered_output_is_not_reused_while_its_stream_reads_it",
        "auto",
        "torch/operations/submission.py",
        "record_current_stream(memory)",
        "pass",
    ),
    "launch-order-removed": Bug(
        "test_launch_order.py",
        "auto",
        "torch/nccl_order.py",
        "return lock_nccl_launches(_launches_on)",
        "return None",
    ),
}


def first_violation(bug: Bug) -> str | None:
    """Returns the simulator's first report, or None if the test passes or fails without one."""
    with tempfile.TemporaryDirectory() as folder:
        package = shutil.copytree(Path(hora.__file__).parent, Path(folder, "hora"))
        source = package / bug.source
        text = source.read_text(encoding="utf-8")
        if text.count(bug.correct) != 1:
            sys.exit(f"{bug.source} must contain {bug.correct!r} exactly once. Update {__file__}")
        source.write_text(text.replace(bug.correct, bug.faulty), encoding="utf-8")
        pytest = ["pytest", "-p", "no:cacheprovider", "-qx"]
        run = subprocess.run(
            ["tests/cuda_simulator/run", "horarun", "-np", "2", *pytest, f"tests/gpu/{bug.test}"],
            cwd=ROOT,
            env=os.environ | {"PYTHONPATH": folder, "HORA_GPU_BACKEND": bug.backend},
            capture_output=True,
            text=True,
            check=False,
        )
    found = re.search(r"CUDA simulator: (.*)", run.stdout + run.stderr)
    return found[1] if found and run.returncode != 0 else None


def main(names: list[str]) -> int:
    """Returns 1 if a bug is not caught."""
    if unknown := set(names) - BUGS.keys():
        sys.exit(f"unknown bugs: {', '.join(sorted(unknown))}. Choose from: {', '.join(BUGS)}")
    status = 0
    for name in names or BUGS:
        violation = first_violation(BUGS[name])
        print(f"{name}: {violation or 'NOT CAUGHT'}", flush=True)
        status |= violation is None
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
