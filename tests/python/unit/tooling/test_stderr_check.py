"""The check of the stderr of successful jobs, which every test gets from conftest.py."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.jobs.stderr_check import find_problems

pytestmark = pytest.mark.torch_independent

_TESTS = """
import subprocess, pytest

def job(code=0, **options):
    command = f"echo 'hora[rank 1] warning: planned' >&2; exit {code}"
    subprocess.run(["sh", "-c", command], **options or {"capture_output": True})

@pytest.fixture
def job_in_fixture(): job()
def test_unexpected(): job()
def test_merged(): job(stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
def test_fixture(job_in_fixture): pass
@pytest.mark.allow_stderr("other")
def test_other_pattern(): job()
@pytest.mark.allow_stderr("other", "plan+ed")
def test_expected(): job()
def test_failed_job(): job(code=1)
"""


def test_only_an_unexpected_problem_of_a_successful_job_fails_a_test(tmp_path):
    (tmp_path / "test_jobs.py").write_text(_TESTS)
    env = {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-v", "-p", "support.jobs.stderr_check"]
    done = subprocess.run(
        command, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True, check=False
    )
    assert re.findall(r"::test_(\w+) PASSED", done.stdout) == ["expected", "failed_job"]
    assert " 4 failed, 2 passed " in done.stdout


@pytest.mark.parametrize(
    ("line", "is_problem"),
    [
        ("[0]! Exception ignored in: <function f at 0x1>", True),
        ("hora warning: the kernel rejects HORA_CONGESTION_CONTROL=x", True),
        ("[1]! a.py:3: UserWarning: x is damaged and was skipped: no header", True),
        ("hora: this job has one rank, but Slurm has allocated 4 tasks", True),
        ("[1]! a.py:3: UserWarning: Detected call of `lr_scheduler.step()` before", False),
        ("hora: rank 1 (pid 7) exited with code 0 while the other ranks train", False),
        ("hora[rank 0] warning: 'x' has waited 10.0 s: submitted by rank 0", False),
    ],
)
def test_problems_exclude_notes_delays_and_the_warnings_of_other_libraries(line, is_problem):
    assert find_problems(line) == [line] * is_problem


def test_interleaved_tracebacks_are_reported_by_their_exceptions():
    stderr = """\
[0]! Traceback (most recent call last):
[1]! Traceback (most recent call last):
[1]!   File "a.py", line 1, in <module>
[1]! hora.errors.PeerFailedError: rank 0 has ended
[0]! KeyboardInterrupt
[2]! Traceback (most recent call last):
"""
    assert find_problems(stderr) == [
        "KeyboardInterrupt",
        "hora.errors.PeerFailedError: rank 0 has ended",
        "Traceback (most recent call last):",
    ]


def test_traceback_of_torchruns_exit_barrier_is_no_problem():
    lines = [
        "E0104 api.py:1] Error waiting on exit barrier. Elapsed: 0.1 seconds",
        "E0104 api.py:1] Traceback (most recent call last):",
        "E0104 api.py:1] torch.distributed.DistNetworkError: Failed to recv, got 0 bytes",
    ]
    assert find_problems("\n".join(lines)) == []
    assert len(find_problems("\n".join(lines[1:]))) == 1
