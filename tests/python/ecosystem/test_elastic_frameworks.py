"""Elastic jobs recover from the errors of compiled functions, and admit ranks that warm up."""

from __future__ import annotations

from pathlib import Path

import pytest
from regression import horarun, needs, run
from support.jobs.stderr_check import ANY_TRACEBACK

pytestmark = pytest.mark.full

FOLDER = Path(__file__).parent


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "framework", [pytest.param(name, marks=needs(name)) for name in ("jax", "tensorflow", "torch")]
)
@pytest.mark.allow_stderr(ANY_TRACEBACK)
def test_job_recovers_from_a_rank_that_is_lost_in_a_compiled_function(tmp_path, framework):
    launcher = horarun("--min-np=2", "--spares=0", ranks=3)
    program = str(FOLDER / "wrapped_error_program.py")
    printed = run(launcher, program, tmp_path, framework)
    assert printed.count(f"total {3 * 3 + 3 * 2}\n") == 2, printed


@needs("keras")
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=needs(name)) for name in ("tensorflow", "jax", "torch")]
)
@pytest.mark.allow_stderr("the ranks train different models", "PeerFailedError")
def test_reset_callback_matches_the_warm_up_step_of_a_new_rank(tmp_path, monkeypatch, backend):
    monkeypatch.setenv("KERAS_BACKEND", backend)
    launcher = horarun("--min-np=2", "--spares=0")
    run(launcher, str(FOLDER / "keras_warm_up_program.py"), tmp_path)
