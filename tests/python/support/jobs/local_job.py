"""Starts a script under horarun on this host, and waits for the files that it writes."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from support.jobs.waiting import wait_until

DEADLINE_S = 60  # for a whole job


def start(
    script: str, ranks: int, *options: str, python: str = sys.executable
) -> subprocess.Popen[str]:
    """Starts the job. ``python`` runs the launcher."""
    command = [
        python,
        "-m",
        "hora.launch",
        "-np",
        str(ranks),
        *options,
        "--",
        sys.executable,
        "-c",
        script,
    ]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.Popen(
        command, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment
    )


def wait_for(path: Path, job: subprocess.Popen[str], timeout_s: float = DEADLINE_S) -> str:
    """Returns the file's text once it exists. Fails if the job exits or the wait times out."""
    wait_until(lambda: path.exists() or job.poll() is not None, path.name, timeout_s)
    assert path.exists(), job.stdout.read() if job.stdout else ""
    return path.read_text()
