"""Runs the manual's single-host commands and the Python examples that launch jobs."""

from __future__ import annotations

import os
import subprocess

import pytest
from support.jobs.bare import BARE
from support.package import manual
from support.package.manual_commands import check, prepare, shell

DEADLINE_S = 100
pytestmark = [pytest.mark.extended, pytest.mark.cpu_bound]
COMMANDS = manual.commands("")


def run(argv, folder, env):
    done = subprocess.run(
        argv,
        cwd=folder,
        env={**os.environ, **env},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, f"{argv}\n{done.stdout}"
    return done.stdout


@pytest.mark.parametrize("page", COMMANDS)
def test_commands(page, tmp_path):
    env = prepare(tmp_path, page) | {"CUDA_VISIBLE_DEVICES": "0,1,2,3"}
    write_programs(tmp_path)
    env["PATH"] = f"{tmp_path / 'bin'}{os.pathsep}{env['PATH']}"
    for command in COMMANDS[page]:
        check(command, run(shell(command, tmp_path), tmp_path, env))


def write_programs(folder):
    """Writes the executables that the manual's commands assume."""
    programs = {
        "hosts.sh": "echo localhost slots=2",
        # There is no cluster here; ecosystem/test_kubernetes.py validates the manifests.
        "bin/kubectl": "python -c 'import sys, yaml; list(yaml.safe_load_all(sys.stdin))'",
    }
    (folder / "bin").mkdir()
    for name, text in programs.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)


# The code before and after each fragment that makes it a complete program.
JOBS = {
    "sys.exit": (f"import sys\n{BARE}", 'os.write(1, f"{hvd.rank()} of {hvd.size()}\\n".encode())'),
    "hora.run(": ("def train(rate):\n    return rate\n", "print(results)"),
}
EXPECTED_OUTPUT = {
    "sys.exit": ["0 of 3", "1 of 3", "2 of 3"],
    "hora.run(": ["[0.001, 0.001, 0.001, 0.001]"],
}


@pytest.mark.parametrize("block", manual.python("job"), ids=str)
def test_jobs(block, tmp_path):
    (marker,) = [marker for marker in JOBS if marker in block.text]
    before, after = JOBS[marker]
    (tmp_path / "job.py").write_text(f"import os\n{before}\n{block.text}\n{after}\n")
    starts_ranks = "hora.run(" in block.text
    launcher = "python" if starts_ranks else "horarun --no-prefix -np 4"
    out = run(["bash", "-c", f"{launcher} job.py"], tmp_path, prepare(tmp_path, block.page))
    assert sorted(line for line in out.splitlines() if line) == EXPECTED_OUTPUT[marker]
