"""Fixtures that start the launcher as a user would and always clean it up."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

import hora
import pytest
from support.jobs import launched
from support.jobs.launched import DEADLINE_S, PACKAGE_ROOT, Launch, default_signals
from support.launchers.fake_ssh import FakeSsh


@pytest.fixture
def start() -> Iterator[Callable[..., Launch]]:
    """Starts the launcher in the background; it is killed at the end of the test."""
    stack = contextlib.ExitStack()

    def start(*argv: str, env: dict[str, str] | None = None, **options) -> Launch:
        variables = {"PYTHONPATH": str(PACKAGE_ROOT), "OMP_NUM_THREADS": None, **(env or {})}
        job = launched.start(
            *argv, env=variables, timeout_s=DEADLINE_S, preexec_fn=default_signals, **options
        )
        stack.enter_context(job)
        stack.callback(job.process.kill)
        return job

    with stack:
        yield start


@pytest.fixture
def launch(start):
    """Runs the launcher to completion and returns (exit code, stdout lines, stderr)."""

    def launch(*argv: str, **options) -> tuple[int, list[str], str]:
        job = start(*argv, **options)
        code, err = job.end()
        return code, job.lines, err

    return launch


@pytest.fixture
def ssh(tmp_path_factory, monkeypatch) -> FakeSsh:
    """Puts a fake ssh first on PATH."""
    fake = FakeSsh(tmp_path_factory.mktemp("ssh"), hora.__version__)
    monkeypatch.setenv("PATH", f"{fake.folder}{os.pathsep}{os.environ['PATH']}")
    return fake
