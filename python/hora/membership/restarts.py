"""What a launcher and its ranks share in a job that restarts all ranks after a failure.

An *attempt* is one run of all ranks, from their start until the last of them has exited.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

MAX_RESTARTS = "TORCHELASTIC_MAX_RESTARTS"
RESTART_COUNT = "TORCHELASTIC_RESTART_COUNT"
RUN_ID = "TORCHELASTIC_RUN_ID"


def restart_variables(max_restarts: int, run_id: str) -> dict[str, str]:
    """Returns torchrun's variables for the first attempt."""
    return {
        MAX_RESTARTS: str(max_restarts),
        RESTART_COUNT: "0",
        RUN_ID: run_id,
        "TORCHELASTIC_USE_AGENT_STORE": "False",  # rank 0 starts PyTorch's store
    }


def allows_restarts(settings: Mapping[str, str]) -> bool:
    """Returns whether the settings of a horarun job allow at least one restart."""
    return settings.get(MAX_RESTARTS, "0") != "0"


def is_restartable() -> bool:
    """Returns whether this process is a rank of ``horarun --max-restarts``."""
    return "HORA_BOOTSTRAP_FD" in os.environ and allows_restarts(os.environ)


def scratch_prefix(environ: Mapping[str, str]) -> Path:
    """Returns the prefix of the directories that the launcher removes after each attempt."""
    return Path(environ.get("TMPDIR") or tempfile.gettempdir(), f"hora-{environ[RUN_ID]}-")
