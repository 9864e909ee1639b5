"""Ranks that have no directory for a rendezvous, and so need the service of their launcher."""

from __future__ import annotations

import sys
from pathlib import Path

_STEPS = str(Path(__file__).with_name("pmi_program.py"))
WITHOUT_HOME = ["env", "-u", "HORA_RENDEZVOUS_DIR", "HOME=/proc/none"]


def steps(*names: str, library: str = "") -> list[str]:
    """Returns the command of a rank that runs these steps.

    A step is "init", "failing init", "MPI_Init", "MPI_Finalize", "fork", "lose rank 1",
    "delay rank 0", "wait for children", or "RANK=NAME=VALUE", which sets a variable on one rank or
    on "all".
    """
    return [*WITHOUT_HOME, sys.executable, _STEPS, library, *names]
