"""Keeps the results of aborted GPU collectives out of a trainer's commits."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.elastic.state import wait_for_device
from hora.errors import PeerFailedError
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.device_group import DeviceForwarding


def wait_for_gpu_results() -> None:
    """Blocks until the current stream is idle. Raises ``HoraError`` if NCCL has been aborted.

    An abort releases the streams, so a copy from the GPU succeeds even after an aborted allreduce.
    PyTorch aborts NCCL with ``TORCH_NCCL_ASYNC_ERROR_HANDLING=1`` or 2.
    """
    if not torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        return
    torch.cuda.current_stream().synchronize()
    wait_for_device()
    for backend in _nccl_backends():
        # PyTorch 2.6 and older lack the method.
        if hasattr(backend, "get_error") and (error := backend.get_error().name) != "SUCCESS":
            raise PeerFailedError(
                f"commit: PyTorch's NCCL backend has failed on rank {dist.get_rank()} with "
                f"{error}, so the last steps may be invalid and are not committed. PyTorch's log "
                "has the cause"
            )


def _nccl_backends() -> Iterator[Any]:
    cuda = torch.device("cuda")
    for group in list(distributed_c10d._world.pg_map):
        owner = backend_of(group)
        inner = owner._device_groups() if isinstance(owner, DeviceForwarding) else []
        for each in inner or [group]:
            if cuda in each._device_types and "nccl" in each._get_backend(cuda).name().lower():
                yield each._get_backend(cuda)
