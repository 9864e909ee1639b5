"""The ``torch.distributed`` groups of a rank, "hora" and "gloo", and a hook of DDP for them."""

from __future__ import annotations

import functools

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel


@functools.cache
def process_group(backend: str) -> dist.ProcessGroup:
    """Returns a group of all ranks. The first call for a backend is collective."""
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return dist.group.WORLD if backend == "gloo" else dist.new_group(backend=backend)


def register_bf16_hook(model: DistributedDataParallel) -> None:
    """Registers ``bf16_compress_hook``, which DDP rejects by its name if PyTorch lacks NCCL."""
    model.register_comm_hook(None, lambda _, bucket: bf16_compress_hook(None, bucket))
