"""The groups of PyTorch's NCCL backend that a hora group creates for its CUDA tensors."""

from __future__ import annotations

import copy
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, ProcessGroup, _DistributedBackendOptions

from hora import _core
from hora.torch.distributed.communicator import GroupSpec


def gpu_identity(device: torch.device) -> str:
    """Returns a name that is equal on the ranks that NCCL considers to share ``device``."""
    return _core.gpu_identity(str(torch.cuda.get_device_properties(device).uuid))


def create_nccl_group(spec: GroupSpec, device: torch.device, name: str, given: Any) -> Any:
    """Returns a group with the backend that PyTorch creates for "nccl". May block for all members.

    ``given`` has the program's ``pg_options``, which are used if they are NCCL's.
    """
    nccl: Any = dist.ProcessGroupNCCL
    options = copy.deepcopy(given) if isinstance(given, nccl.Options) else nccl.Options()
    options._timeout = timedelta(seconds=spec.timeout_s)
    options.global_ranks_in_group = list(spec.ranks)
    options.group_name = name
    store = PrefixStore("nccl/", spec.store)
    group: Any = ProcessGroup(store, spec.rank, spec.size)
    group.bound_device_id = device  # nccl2 would otherwise derive the device from the rank
    if torch.__version__ < "2.14":
        backend = nccl(store, spec.rank, spec.size, options)
    else:
        backend = _create_registered_backend(group, store, options)
    group._set_default_backend(ProcessGroup.BackendType.NCCL)
    group._register_backend(torch.device("cuda"), ProcessGroup.BackendType.NCCL, backend)
    group._set_group_name(name)
    return group


def _create_registered_backend(group: Any, store: Any, options: Any) -> Any:
    """Calls the function that is registered for "nccl", which selects the implementation."""
    request: Any = _DistributedBackendOptions()
    request.store = store
    request.process_group = group
    request.group_rank = group.rank()
    request.group_size = group.size()
    request.timeout = options._timeout
    request.group_id = options.group_name
    request.global_ranks_in_group = options.global_ranks_in_group
    backends: Any = dist.Backend
    backends._ensure_backend_registered("nccl")
    return backends._plugins["NCCL"].creator_fn(request, options)


class PairGroup:
    """An NCCL group of this rank and one peer, whose creation waits for no third rank."""

    def __init__(self, group: Any) -> None:
        self.group = group
        self.peer = group.size() - 1 - group.rank()  # its rank in ``group``

    def send(self, tensors: list[torch.Tensor], *_: Any, **__: Any) -> Any:
        """Sends to the peer."""
        return self.group.send(tensors, self.peer, 0)

    def recv(self, tensors: list[torch.Tensor], *_: Any, **__: Any) -> Any:
        """Receives from the peer."""
        return self.group.recv(tensors, self.peer, 0)
