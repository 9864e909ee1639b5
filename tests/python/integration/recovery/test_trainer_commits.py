"""The commits of ``hora.recovery``, without a framework. ecosystem/ tests the real trainers."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import hora
import pytest
from support.jobs import launched
from support.jobs.fork_server import forked_python
from support.launchers.fake_ssh import FakeSsh

PROGRAM = str(Path(__file__).parents[2] / "support/recovery/stage_training.py")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.cpu_bound,
    pytest.mark.allow_stderr("PeerFailedError"),
]


def run_job(python: str, *argv: str, **environ: str) -> tuple[list[tuple[int, int, int]], str]:
    """Returns the fold, first step and weight of the last attempt's trainings, and stderr."""
    options = "--max-restarts", "2", "--commit-steps", "1", "--spares", "0"
    done = launched.run(*options, *argv, python=python, env=environ, timeout_s=110)
    found = re.findall(r"attempt (\d) fold (\d) from (\d) weight (\d+)", done.stdout)
    return [tuple(map(int, row[1:])) for row in found if row[0] == found[-1][0]], done.stderr


@pytest.mark.parametrize(
    ("actions", "expected", "message"),
    [
        (["kill=1:3"], [(0, 0, 4), (1, 2, 8)], "resuming from the commit of step 2"),
        (["kill=1:1", "skip"], [(1, 0, 8)], "differs from it in the loop variables"),
        (["kill=1:3 random", "skip random"], [(1, 2, 8)], "resuming from the commit of step 2"),
        (["kill=0:3 random", "random loaded"], [(0, 0, 4), (1, 0, 8)], "in the initial weights"),
        (["kill=0:3", "rate"], [(0, 0, 8), (1, 0, 16)], "this training differs from it in rate"),
        (["kill=1:3", "rate"], [(0, 0, 8), (1, 0, 16)], "have given other weights"),
        (["kill=0:3 full"], [(0, 0, 4), (1, 0, 8)], "rank 1 raised OSError: No space left"),
    ],
    ids=[
        "later fold", "skipped fold", "unseeded", "other weights", "other settings",
        "other earlier result", "full disk",
    ],
)  # fmt: skip
def test_only_the_training_that_made_a_commit_resumes_from_it(actions, expected, message):
    trainings, stderr = run_job(forked_python(), "-np", "2", PROGRAM, *actions)
    assert trainings == expected, stderr
    assert message in stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("actions", "first_step"),
    [
        (["host=0:3"], 2),
        # Only h1 stores commit 3. The restart must copy it to h2 before the job loses h1.
        (["torn=0:3", "host=0:4"], 3),
    ],
    ids=["host", "torn commit, then host"],
)
def test_a_commit_survives_on_the_next_host(tmp_path, actions, first_step):
    FakeSsh(tmp_path, hora.__version__)
    path = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    trainings, stderr = run_job(sys.executable, "-H", "h1:1,h2:1", PROGRAM, *actions, PATH=path)
    assert trainings == [(0, first_step, 4), (1, 0, 8)], stderr


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("train; SLOPE=3 train", [(1, 0, 8), (1, 0, 24)]),
        ("if first; then train; exit 1; fi; SLOPE=3 train other", [(1, 0, 24)]),
        ("if first; then train kill=1:3; else train resume; fi", [(1, 2, 8)]),
    ],
    ids=["two runs", "skipped run", "other arguments after a failure"],
)
def test_only_the_run_of_a_shell_script_that_made_a_commit_resumes_from_it(script, expected):
    functions = f"""train() {{ {forked_python()} {PROGRAM} "skip $1" "skip $1"; }}
    first() {{ [ $TORCHELASTIC_RESTART_COUNT = 0 ]; }}"""
    trainings, stderr = run_job(sys.executable, "-np", "2", "sh", "-c", f"{functions}\n{script}")
    assert trainings == expected, stderr


def test_script_with_its_own_tmpdir_resumes_and_leaves_no_directory(tmp_path):
    command = "env", f"TMPDIR={tmp_path}", forked_python(), PROGRAM, "kill=0:3"
    trainings, stderr = run_job(sys.executable, "-np", "2", *command)
    assert trainings == [(0, 2, 4), (1, 0, 8)], stderr
    assert not list(tmp_path.glob("hora-*"))
