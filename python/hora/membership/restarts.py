"""What a launcher and its ranks share in a job that restarts all ranks after a failure.

An *attempt* is one run of all ranks, from their start until the last of them has exited.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

MAX_RESTARTS = "TORCHELASTIC_MAX_RESTARTS"
RESTART_COUNT = "TORCHELASTIC_RESTART_COUNT"
RUN_ID = "TORCHELASTIC_RUN_ID"
SCRATCH_PREFIX = "HORA_SCRATCH_PREFIX"  # the launcher's; a script may change TMPDIR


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


def launcher_prefix() -> Path:
    """Returns the ``scratch_prefix`` of this rank's launcher."""
    return Path(os.environ.get(SCRATCH_PREFIX) or scratch_prefix(os.environ))


def make_scratch_directory() -> Path:
    """Creates a directory in this rank's TMPDIR, which the launcher removes. Raises OSError."""
    own = scratch_prefix(os.environ)
    launchers = launcher_prefix()
    directory = Path(tempfile.mkdtemp(prefix=own.name, dir=own.parent.absolute()))
    if own != launchers:
        with contextlib.suppress(OSError):  # the script may have left a full disk for this one
            (launchers.parent / directory.name).symlink_to(directory)
    return directory


def remove_scratch_directories(settings: Mapping[str, str]) -> None:
    """Removes the directories of the ranks on this host, if the job allows restarts."""
    if allows_restarts(settings):
        prefix = scratch_prefix(settings)
        for entry in prefix.parent.glob(f"{prefix.name}*"):
            with contextlib.suppress(OSError):
                if (directory := entry.resolve()).name == entry.name:
                    shutil.rmtree(directory, ignore_errors=True)
                entry.unlink()  # if it is a link to the script's own TMPDIR
