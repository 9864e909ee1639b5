"""An uncaught error in a divided call ends only its own rank of an elastic job."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from support.jobs import launched
from support.jobs.fork_server import forked_python

pytest.importorskip("torch")

pytestmark = pytest.mark.cpu_bound

PROGRAM = str(Path(__file__).with_name("failing_call_program.py"))


def run(folder, mode):
    command = "-np", "2", "--min-np", "2", sys.executable, PROGRAM, folder, mode
    return launched.run("--no-prefix", *command, python=forked_python(), timeout_s=300, check=False)


@pytest.mark.allow_stderr("device fault in")
def test_other_ranks_recover_with_the_weights_of_one_process(tmp_path):
    result = run(tmp_path, "ONCE")
    assert result.exit_code == 0, result.stderr
    assert result.stdout.split() == ["equal"] * 2
    for place in "forward", "backward", "no_sync":
        assert f"device fault in {place}" in result.stderr


def test_error_that_recurs_ends_the_job_with_its_traceback(tmp_path):
    result = run(tmp_path, "ALWAYS")
    assert result.exit_code != 0
    assert "in fail_once" in result.stderr
    assert "RuntimeError: device fault in forward" in result.stderr
