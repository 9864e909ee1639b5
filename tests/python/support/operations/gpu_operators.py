"""Records the operators of PyTorch that make a GPU work."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class Call(NamedTuple):
    name: str
    overload: str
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
        if operator.is_view or "empty" in name or name == "record_stream":
            return result
        size = args[0].numel() if args and torch.is_tensor(args[0]) else 0
        call = Call(name, operator.__name__, size)
        if any(x.numel() for x in gpu_tensors([args, result])):
            self.calls.append(call)
        if gpu_tensors(result):
            self.kernels.append(call)
        return result


def gpu_tensors(tree):
    return [x for x in tree_leaves(tree) if torch.is_tensor(x) and x.is_cuda]
