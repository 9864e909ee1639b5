"""Orders the operations of PyTorch's NCCL backends with those of hora's own NCCL communicators.

The decision record "One launch order for all NCCL communicators" describes the design.
"""

from __future__ import annotations

import functools
import os

import torch
import torch.distributed as dist

from hora import _core, runtime
from hora._internal.script_warnings import warn
from hora.config.env_vars import get_value
from hora.errors import HoraError
from hora.probes.gpus import has_cuda_plugin
from hora.probes.plugins import plugin_folder


def order_launches_of_job() -> None:
    """Calls ``order_torch_launches``, unless the job's process sets never take the launch lock."""
    is_staged = get_value("HORA_GPU_BACKEND", os.environ) == "staged"
    if runtime.size() > 1 and not is_staged and has_cuda_plugin():
        order_torch_launches()


@functools.cache
def order_torch_launches() -> None:
    """Makes PyTorch's NCCL backends take the engine's launch lock once PyTorch initializes CUDA.

    A process that uses no GPU therefore gets no patch.
    """
    if dist.is_available() and dist.is_nccl_available():
        torch.cuda._lazy_call(_install_patch)  # type: ignore[no-untyped-call]


@functools.cache
def _install_patch() -> object:
    """Returns the patch, which the cache keeps alive."""
    if not hasattr(torch.library, "get_kernel"):
        if dist.is_initialized():
            warn(
                f"hora cannot order its NCCL operations with those of torch.distributed in PyTorch "
                f"{torch.__version__}, so the two can deadlock. Upgrade to PyTorch 2.9 or later",
            )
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
