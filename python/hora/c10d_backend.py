"""Connects hora to ``torch.distributed`` without an import in the script.

``_hora_autoload`` calls ``register`` on ``import torch``, or when the backend name is first used.
This module therefore runs in every PyTorch program, and imports the engine only for a group.
"""

from __future__ import annotations

import importlib
import os
import sys
from typing import Any

from hora._internal.torch_releases import NEWEST, needs_legacy_backend, release_of
from hora.torch_patches.elastic_init import patch_init_process_group
from hora.torch_patches.loader_shutdown import patch_loader_shutdown
from hora.torch_patches.rendezvous_handlers import patch_rendezvous_handlers

NAME = "hora"


def register() -> None:
    """Registers the backend, and replaces Gloo if ``HORA_REPLACE_GLOO`` is set. Idempotent."""
    patch_loader_shutdown()
    dist: Any = importlib.import_module("torch.distributed")
    if not dist.is_available():
        return
    if not hasattr(dist.Backend, NAME.upper()):
        _register_backend(dist.Backend)
    patch_rendezvous_handlers()
    is_elastic = "HORA_ELASTIC_TIMEOUT_SECONDS" in os.environ  # set by horarun --min-np
    stays_on_gloo = False
    if os.environ.get("HORA_REPLACE_GLOO") or os.environ.get("HORA_BACKEND") == NAME:
        stays_on_gloo = _replace_gloo_or_warn(is_elastic)
    if is_elastic:
        patch_init_process_group(warns_about_gloo=not stays_on_gloo)
    elif "TORCHELASTIC_MAX_RESTARTS" in os.environ and "HORA_BOOTSTRAP_FD" in os.environ:
        _request_spare_at_startup()
    if os.environ.get("HORA_COMPRESS"):
        _compress_ddp_or_warn()
    if os.environ.get("HORA_GPUS_PER_RANK"):
        from hora.torch_patches.gpu_indices import patch_gpu_indices

        patch_gpu_indices()


def _request_spare_at_startup() -> None:
    from hora.membership.restarts import is_restartable
    from hora.torch_patches import restart_init

    if is_restartable():
        restart_init.patch_init_process_group()


def _compress_ddp_or_warn() -> None:
    from hora.torch_patches.private_names import incompatibility

    if reason := incompatibility("backend", "compress"):
        sys.stderr.write(f"hora: HORA_COMPRESS has no effect on DDP models: {reason}\n")
    else:
        from hora.torch_patches.ddp_compression import patch_ddp_compression

        patch_ddp_compression(_load_default_compression)


def _load_default_compression() -> Any:
    return importlib.import_module("hora.torch.distributed.default_compression")


def _register_backend(backends: Any) -> None:
    try:
        if needs_legacy_backend():
            from hora.legacy_c10d.patches.plugin_table import patch_plugin_table

            patch_plugin_table(backends)
        backends.register_backend(NAME, _create_group, extended_api=True, devices=["cpu", "cuda"])
    except Exception as error:
        from hora.torch_patches.private_names import incompatibility
        from hora.torch_patches.unsupported_torch import reject_backend_name

        reason = incompatibility("backend", "replace_gloo")
        reject_backend_name(reason or f'PyTorch cannot register the backend "hora": {error!r}')


def _replace_gloo_or_warn(is_elastic: bool) -> bool:
    """Installs the replacement if PyTorch supports it. Returns whether Gloo groups will warn."""
    from hora.torch_patches import private_names, separate_training, unsupported_torch

    if unsupported_torch.asks_to_replace_gloo():
        separate_training.install()
    features = ["backend", "replace_gloo", *(["elastic"] if is_elastic else [])]
    if reason := private_names.incompatibility(*features):
        unsupported_torch.warn_on_first_gloo_group(reason)
        return unsupported_torch.asks_to_replace_gloo()
    importlib.import_module("hora.torch_patches.replace_gloo").install()
    if release_of(sys.modules["torch"].__version__) > NEWEST:
        from hora.torch_patches.untested_torch import fall_back_on_failure

        fall_back_on_failure(is_elastic)
    return False


def _create_group(options: Any, backend_options: Any) -> Any:
    """Creates the process group. PyTorch calls this on each member of a new group."""
    from hora.torch_patches.private_names import require

    require("backend")  # before the import, which uses some of the names
    return importlib.import_module("hora.torch.distributed").join(options, backend_options)
