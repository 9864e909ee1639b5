"""Wraps ``init_process_group`` under ``horarun --max-restarts``, so that a rank gets a spare.

Reason: only the rank knows whether a spare may import torch before the script runs, and PyTorch has
no hook at the end of a program's startup.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any


@functools.cache
def patch_init_process_group() -> None:
    """Installs the wrapper, once."""
    original = sys.modules["torch.distributed"].init_process_group

    @functools.wraps(original)
    def init_process_group(*args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        importlib.import_module("hora.membership.detect").session.report_startup_complete()
        return result

    for name in ("", ".distributed_c10d", ".device_mesh"):
        module = importlib.import_module(f"torch.distributed{name}")
        vars(module)["init_process_group"] = init_process_group
