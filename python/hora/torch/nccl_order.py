"""Orders the operations of PyTorch's NCCL backend with those of hora's own NCCL communicators.

The decision record "One launch order for all NCCL communicators" describes the design.
"""

from __future__ import annotations

import functools

import torch
import torch.distributed as dist

from hora import _core
from hora.errors import HoraError
from hora.probes.plugins import plugin_folder


@functools.cache
def order_torch_launches() -> object:
    """Makes PyTorch's NCCL backend take the engine's launch lock. The cache keeps the patch."""
    if not (dist.is_available() and dist.is_nccl_available()):
        return None
    if not hasattr(torch.library, "get_kernel"):  # before PyTorch 2.9
        return None
    from hora.torch_patches.nccl_launches import lock_nccl_launches

    return lock_nccl_launches(_launches_on)


@functools.cache
def _launches_on(device: int) -> _core.ExternalLaunches | None:
    """Returns None if hora cannot use this GPU, and so launches nothing on it."""
    try:
        return _core.ExternalLaunches(str(plugin_folder()), device)
    except HoraError:
        return None
