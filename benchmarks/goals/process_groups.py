"""The ``torch.distributed`` groups of a rank: "hora" and "gloo"."""

from __future__ import annotations

import functools

import torch.distributed as dist


@functools.cache
def process_group(backend: str) -> dist.ProcessGroup:
    """Returns a group of all ranks. The first call for a backend is collective."""
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return dist.group.WORLD if backend == "gloo" else dist.new_group(backend=backend)
