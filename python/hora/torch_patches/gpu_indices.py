"""Wraps ``DistributedDataParallel.__init__`` and ``torch.distributed.barrier``.

Reason: under ``--gpus-per-rank``, Accelerate selects one of the rank's own GPUs, but passes the
local rank as a GPU's index to these functions. Transformers' ``Trainer`` uses Accelerate.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable
from typing import Any

import torch
from torch.nn.parallel.distributed import DistributedDataParallel


@functools.cache
def patch_gpu_indices() -> None:
    """Makes both functions accept the local rank for the rank's GPU. Idempotent."""
    for owner, name in (DistributedDataParallel, "__init__"), (torch.distributed, "barrier"):
        setattr(owner, name, _with_own_gpu(getattr(owner, name)))


def _with_own_gpu(function: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        arguments, local_rank = bound.arguments, int(os.environ.get("LOCAL_RANK", "0"))
        if arguments.get("device_ids") == [local_rank] and (count := torch.cuda.device_count()):
            arguments["device_ids"] = [local_rank % count]
            if arguments.get("output_device") == local_rank:
                arguments["output_device"] = local_rank % count
        return function(*bound.args, **bound.kwargs)

    return call
