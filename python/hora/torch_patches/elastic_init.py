"""Wraps ``init_process_group`` in an elastic job, so that hora runs the rendezvous.

Reason: in PyTorch's rendezvous, a replacement rank would wait for all other ranks.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any

from hora._internal.script_warnings import warn


@functools.cache
def patch_init_process_group(warns_about_gloo: bool) -> None:
    """Installs the wrapper, once. It warns about a group that the job cannot recover."""
    original = sys.modules["torch.distributed"].init_process_group

    @functools.wraps(original)
    def init_process_group(backend: Any = None, *args: Any, **kwargs: Any) -> Any:
        switch = sys.modules.get("hora.torch_patches.replace_gloo")
        if str(backend).lower() != "hora" and not (switch and switch.replaces_all_of(backend)):
            if warns_about_gloo or "gloo" not in str(backend or "gloo").lower():
                warn(
                    f"init_process_group: this elastic job cannot recover a group on backend "
                    f'{backend!r} after a failure. Use backend "hora", or horarun --replace-gloo',
                )
            return original(backend, *args, **kwargs)
        importlib.import_module("hora.torch_patches.private_names").require("backend", "elastic")
        groups = importlib.import_module("hora.torch.elastic.distributed.process_groups")
        return groups.init_process_group(original, backend, *args, **kwargs)

    for name in ("", ".distributed_c10d", ".device_mesh"):
        module = importlib.import_module(f"torch.distributed{name}")
        vars(module)["init_process_group"] = init_process_group
