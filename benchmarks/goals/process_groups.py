"""The ``torch.distributed`` groups of a rank: "hora", "gloo" and "empty"."""

from __future__ import annotations

import functools
from typing import Any

import torch.distributed as dist


class CompletedWork(dist.Work):
    """Work that is always complete."""

    def wait(self, timeout: Any = None) -> bool:
        return True


class EmptyGroup(dist.ProcessGroup):
    """A Python process group whose collectives do nothing. It measures PyTorch's own overhead."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: Any) -> None:
        super().__init__(rank, size)
        self._work = CompletedWork()
        self._name = ""

    def _do_nothing(self, first: Any = None, second: Any = None, opts: Any = None) -> dist.Work:
        return self._work

    allreduce = barrier = broadcast = allgather = reduce_scatter = _do_nothing
    all_gather_single = reduce_scatter_single = _do_nothing

    def getBackendName(self) -> str:
        return "empty"

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupName(self) -> str:
        return self._name

    def setGroupDesc(self, description: str) -> None:
        pass

    group_name = property(getGroupName)


@functools.cache
def process_group(backend: str) -> dist.ProcessGroup:
    """Returns a group of all ranks. The first call for a backend is collective."""
    if not dist.is_initialized():
        dist.Backend.register_backend("empty", EmptyGroup, devices=["cpu"])
        dist.init_process_group("gloo")
    return dist.group.WORLD if backend == "gloo" else dist.new_group(backend=backend)
