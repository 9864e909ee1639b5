"""Starts a script under horarun on this host, and waits for the files that it writes."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

DEADLINE_S = 60  # for a whole job


def start(script: str, ranks: int, *options: str) -> subprocess.Popen[str]:
    command = [
        sys.executable,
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
    deadline = time.monotonic() + timeout_s
    while not path.exists():
        assert job.poll() is None, job.stdout.read() if job.stdout else ""
        assert time.monotonic() < deadline, f"{path.name} never appeared"
        time.sleep(0.005)
    return path.read_text()
