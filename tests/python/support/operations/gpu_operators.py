"""Records the operators of PyTorch that make a GPU work."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

WITHOUT_GPU_WORK = "_unsafe_view", "record_stream", "resize_", "set_"


class Call(NamedTuple):
    name: str
    size: int  # the number of elements of the first argument


class GpuOperators(TorchDispatchMode):
    """Records the calls of this thread, except views and allocations.

    Timing decides whether this thread or the engine's allocates a collective's output.

    Attributes:
        calls: The calls that read or write a tensor on a GPU.
        kernels: Those whose result is on a GPU, which excludes the copies to the host.
    """

    def __init__(self):
        super().__init__()
        self.calls = []
        self.kernels = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        name = operator.overloadpacket.__name__
        if operator.is_view or "empty" in name or name in WITHOUT_GPU_WORK:
            return result
        call = Call(name, args[0].numel() if args and torch.is_tensor(args[0]) else 0)
        if has_data_on_gpu([args, result]):
            self.calls.append(call)
        if has_data_on_gpu(result):
            self.kernels.append(call)
        return result


def has_data_on_gpu(tree):
    return any(torch.is_tensor(x) and x.is_cuda and x.numel() for x in tree_leaves(tree))
