"""Entry point that connects hora to ``torch.distributed`` without an import in the script.

PyTorch calls ``register`` on ``import torch``, or when the backend name is first used. This module
therefore runs in every PyTorch program, and imports the engine only when a group needs it.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import sys
import warnings
from typing import Any

NAME = "hora"


def register() -> None:
    """Registers the backend, and replaces Gloo if ``HORA_REPLACE_GLOO`` is set.

    Idempotent. Never raises, so that ``import torch`` cannot fail.
    """
    with contextlib.suppress(Exception):  # PyTorch may be built without torch.distributed
        backends: Any = importlib.import_module("torch.distributed").Backend
        if not hasattr(backends, NAME.upper()):
            if not hasattr(backends, "_ensure_backend_registered"):  # before PyTorch 2.14
                backends._plugins = _PluginTable(backends._plugins)
            backends.register_backend(
                NAME, _create_group, extended_api=True, devices=["cpu", "cuda"]
            )
        if os.environ.get("HORA_REPLACE_GLOO") or os.environ.get("HORA_BACKEND") == NAME:
            importlib.import_module("hora.replace_gloo").install()
        if "HORA_ELASTIC_TIMEOUT_SECONDS" in os.environ:  # set by horarun --min-np
            _patch_init_process_group()


@functools.cache
def _patch_init_process_group() -> None:
    """Lets hora run the rendezvous. In PyTorch's, a replacement rank would wait for all others."""
    original = sys.modules["torch.distributed"].init_process_group

    @functools.wraps(original)
    def init_process_group(backend: Any = None, *args: Any, **kwargs: Any) -> Any:
        switch = sys.modules.get("hora.replace_gloo")
        if str(backend).lower() != NAME and not (switch and switch.replaces_all_of(backend)):
            warnings.warn(
                f"init_process_group: this elastic job cannot recover a group on backend "
                f'{backend!r} after a failure. Use backend "hora", or horarun --replace-gloo',
                stacklevel=2,
            )
            return original(backend, *args, **kwargs)
        groups = importlib.import_module("hora.torch.elastic.process_groups")
        return groups.init_process_group(original, backend, *args, **kwargs)

    for name in ("", ".distributed_c10d", ".device_mesh"):
        module = importlib.import_module(f"torch.distributed{name}")
        vars(module)["init_process_group"] = init_process_group


class _PluginTable(dict[str, Any]):
    """PyTorch's table of third-party backends, whose ``keys`` leaves out hora's entries.

    If ``keys`` is not empty, PyTorch gives a group such as "cpu:gloo" no default backend.
    """

    def keys(self) -> Any:
        """Returns the names of the other plugins."""
        return {name: None for name in self if not name.startswith(NAME.upper())}.keys()


def _create_group(options: Any, backend_options: Any) -> Any:
    """Creates the process group. PyTorch calls this on each member of a new group."""
    return importlib.import_module("hora.torch.distributed").join(options, backend_options)
