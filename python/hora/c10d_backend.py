"""Entry point that connects hora to ``torch.distributed`` without an import in the script.

PyTorch calls ``register`` on ``import torch``, or when the backend name is first used. This module
therefore runs in every PyTorch program, and imports the engine only when a group needs it.
"""

from __future__ import annotations

import contextlib
import importlib
import os
from typing import Any

from hora.torch_patches.elastic_init import patch_init_process_group
from hora.torch_patches.plugin_table import patch_plugin_table

NAME = "hora"


def register() -> None:
    """Registers the backend, and replaces Gloo if ``HORA_REPLACE_GLOO`` is set.

    Idempotent. Never raises, so that ``import torch`` cannot fail.
    """
    with contextlib.suppress(Exception):  # PyTorch may be built without torch.distributed
        backends: Any = importlib.import_module("torch.distributed").Backend
        if not hasattr(backends, NAME.upper()):
            patch_plugin_table(backends)
            backends.register_backend(
                NAME, _create_group, extended_api=True, devices=["cpu", "cuda"]
            )
        if os.environ.get("HORA_REPLACE_GLOO") or os.environ.get("HORA_BACKEND") == NAME:
            importlib.import_module("hora.torch_patches.replace_gloo").install()
        if "HORA_ELASTIC_TIMEOUT_SECONDS" in os.environ:  # set by horarun --min-np
            patch_init_process_group()


def _create_group(options: Any, backend_options: Any) -> Any:
    """Creates the process group. PyTorch calls this on each member of a new group."""
    return importlib.import_module("hora.torch.distributed").join(options, backend_options)
