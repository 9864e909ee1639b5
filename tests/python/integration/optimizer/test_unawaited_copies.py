"""The copy of a gradient is a stall only once a rank waits for it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs import launched

pytestmark = pytest.mark.extended

JOB = Path(__file__).with_name("unawaited_copies_job.py")
ABORT_S = "6"


def test_copies_stall_only_when_step_waits_for_them(tmp_path):
    path = os.pathsep.join([str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH", "")])
    options = ["-np", 2, "--backend", "flat-tcp", "--stall-warning", 3, "--stall-abort", ABORT_S]
    argv = [*options, sys.executable, JOB, ABORT_S, tmp_path / "f"]
    job = launched.run(*argv, env={"PYTHONPATH": path}, stderr=subprocess.STDOUT, timeout_s=180)
    before, found, after = job.stdout.partition("evaluated")
    assert found, job.stdout
    assert "missing on rank 1" not in before.partition("trained")[2]
    assert "step() has stalled on rank 1" in after
