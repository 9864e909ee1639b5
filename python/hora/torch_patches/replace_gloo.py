"""``HORA_REPLACE_GLOO=1``: registers hora as the backend "gloo".

A group that hora cannot serve gets PyTorch's own backend. A rank that decides so alone starts
Gloo's rendezvous, which the other ranks detect.

Reason: libraries hard-code "gloo".
PyTorch versions: all. Up to 2.15, a patch takes the place of the registration.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

from hora._internal.torch_releases import needs_legacy_backend
from hora.torch_patches.gloo_constructor import Construction, patch_gloo_constructor
from hora.torch_patches.gloo_joining import joining
from hora.torch_patches.gloo_switch import StayOnGloo, is_enabled, keeping_gloo, log_use

# This module is imported while ``import torch`` is still running.
_c10d: Any = importlib.import_module("torch.distributed.distributed_c10d")


@functools.cache
def install() -> None:
    """Replaces Gloo, once. Each new group reads ``HORA_REPLACE_GLOO`` again."""
    if needs_legacy_backend():
        importlib.import_module("hora.legacy_c10d.patches.group_creation").patch_group_creation()
    else:
        backends = _c10d.Backend
        backends.register_backend(
            "gloo",
            _create_backend,
            extended_api=True,
            devices=backends.backend_capability["gloo"],
            _backend_type=backends.backend_type_map["gloo"],
        )
    if _c10d.is_gloo_available():
        patch_gloo_constructor(_c10d, _serve_construction)


def backends_of(backend: str | None) -> dict[str, str]:
    """Returns the backend of each device type, for an argument of ``init_process_group``."""
    return dict(_c10d.BackendConfig(_c10d.Backend(backend or "undefined")).get_device_backend_map())


def replaces_all_of(backend: str | None) -> bool:
    """Returns whether ``HORA_REPLACE_GLOO`` is on and ``backend`` would use only Gloo."""
    backends = backends_of(backend)
    return is_enabled() and "cpu" in backends and set(backends.values()) == {"gloo"}


def _create_backend(options: Any, backend_options: Any) -> Any:
    """Creates the backend "gloo". PyTorch calls this on each member of a new group."""
    if is_enabled():
        group = options.process_group
        is_mixed = group.name() != "gloo" or bool(group._device_types)
        try:
            if is_mixed and options.enable_reconfigure:
                reason = "hora cannot reconfigure a group that has other backends too"
                raise StayOnGloo(reason, is_logged_here=options.group_rank == 0)
            with joining(options.group_rank) as factory:
                create_mixed = factory.design.Group if is_mixed else None
                backend = factory.join_in_place_of_gloo(options, create_mixed=create_mixed)
        except StayOnGloo as error:
            error.log()
        else:
            log_use(_c10d.get_rank() if _c10d.is_initialized() else options.group_rank)
            return backend
    with keeping_gloo():
        return _c10d._create_gloo_process_group(options, backend_options)


def _serve_construction(construction: Construction) -> Any:
    """Returns hora's backend for a program's call of ``ProcessGroupGloo``, or None for Gloo."""
    if not is_enabled():
        return None
    try:
        if getattr(construction.options, "enable_reconfigure", False):
            reason = "hora cannot reconfigure a group that was created as ProcessGroupGloo(…)"
            raise StayOnGloo(reason, is_logged_here=construction.rank == 0)
        with joining(construction.rank) as factory:
            backend = factory.construct_in_place_of_gloo(construction)
    except StayOnGloo as error:
        error.log()
        return None
    log_use(construction.rank)
    return backend
