"""Entry point that lets ``init_process_group("hora")`` work without importing hora first.

PyTorch calls ``register`` on ``import torch``, or when the backend name is first used.
"""

from __future__ import annotations

import contextlib
import importlib
from typing import Any

NAME = "hora"


def register() -> None:
    """Registers the backend with PyTorch. Never raises, so that ``import torch`` cannot fail."""
    with contextlib.suppress(Exception):  # PyTorch may be built without torch.distributed
        backends: Any = importlib.import_module("torch.distributed").Backend
        if not hasattr(backends, NAME.upper()):
            backends.register_backend(
                NAME, _create_group, extended_api=True, devices=["cpu", "cuda"]
            )


def _create_group(options: Any, backend_options: Any) -> Any:
    """Creates the process group. PyTorch calls this on each member of a new group."""
    return importlib.import_module("hora.torch.distributed").join(options, backend_options)
