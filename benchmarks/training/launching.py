"""Relaunches a benchmark script as the ranks of a job."""

from __future__ import annotations

import os
import subprocess
import sys


def start_workers(ranks: int, *options: str) -> int:
    """Runs this script with ``--worker`` under ``horarun OPTIONS`` and returns the exit status."""
    environ = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"} | os.environ
    horarun = [sys.executable, "-m", "hora.launch", "-np", str(ranks), "--no-prefix", *options]
    return subprocess.call([*horarun, "--", sys.executable, *sys.argv, "--worker"], env=environ)
