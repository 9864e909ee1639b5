"""The messages that tell the user what ``horarun --compress`` has done."""

from __future__ import annotations

import atexit
import functools
import os
import sys

from hora.config.env_vars import COMPRESS, get_value

_has_reported = False


def report(text: str) -> None:
    """Prints one line about the variable, unless the log level hides warnings."""
    global _has_reported  # noqa: PLW0603
    _has_reported = True
    if get_value("HORA_LOG_LEVEL", os.environ) not in ("error", "off"):
        sys.stderr.write(f"hora: {COMPRESS}={get_value(COMPRESS, os.environ)}: {text}\n")


@functools.cache
def report_at_exit_if_unused(rank: int) -> None:
    """Makes rank 0 say at exit if it has found nothing to compress."""
    if rank == 0 and os.environ.get(COMPRESS, "").strip().lower() not in ("", "none"):
        atexit.register(_report_if_unused, os.getpid())


def _report_if_unused(owner_pid: int) -> None:
    if not _has_reported and os.getpid() == owner_pid and not hasattr(sys, "last_value"):
        report(
            "nothing was compressed, because rank 0 has trained neither a DistributedDataParallel "
            "model nor a wrapped PyTorch optimizer. FSDP, TensorFlow, Keras and direct calls of "
            "collectives do not use this option"
        )
