"""Registers Python kernels for two operators of ``torch.ops._c10d_functional``.

Reason: their C++ kernels cannot call a Python process group.
PyTorch versions: up to 2.15.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import ProcessGroup, _register_work, _resolve_process_group


@functools.cache
def register_kernels() -> torch.library.Library:
    """Registers the kernels, once. The cache keeps the library alive."""
    library = torch.library.Library("_c10d_functional", "IMPL")  # type: ignore[no-untyped-call]
    for kernel in (all_gather_into_tensor_out, batch_p2p_ops):
        if hasattr(torch.ops._c10d_functional, kernel.__name__):
            for device in ("CPU", "CUDA"):
                library.impl(kernel.__name__, kernel, device)  # type: ignore[no-untyped-call]
    return library


def all_gather_into_tensor_out(
    operand: torch.Tensor, group_size: int, group_name: Any, *, out: torch.Tensor
) -> torch.Tensor:
    """Starts an allgather into ``out``, for any backend. ``wait_tensor(out)`` completes it."""
    _register_work(out, _group(group_name)._allgather_base(out, operand.contiguous()))
    return out


def batch_p2p_ops(
    operations: Sequence[str],
    peers: Sequence[int],
    tags: Sequence[int],
    tensors: Sequence[torch.Tensor],
    group_name: Any,
) -> Any:
    """Starts sends and receives. ``wait_tensor`` on the i-th result completes the i-th of them."""
    group = _group(group_name)
    if type(group) is ProcessGroup:  # its backend may need to coalesce the operations
        kernel = torch.ops._c10d_functional.batch_p2p_ops.default._op_dk
        key = torch._C.DispatchKey.CompositeExplicitAutograd
        return kernel(key, operations, peers, tags, tensors, group_name)
    if not len(operations) == len(peers) == len(tags) == len(tensors):
        raise ValueError("batch_p2p_ops: the lists must have the same length")
    if unknown := set(operations) - {"isend", "irecv"}:
        raise ValueError(f"batch_p2p_ops: invalid operations {unknown}; use 'isend' or 'irecv'")
    batch = [
        dist.P2POp(getattr(dist, operation), tensor, group=group, tag=tag, group_peer=peer)
        for operation, peer, tag, tensor in zip(operations, peers, tags, tensors, strict=True)
    ]
    results = [op.tensor.new_empty(0) if op.op is dist.isend else op.tensor for op in batch]
    works = dist.batch_isend_irecv(batch) if batch else []
    is_coalesced = len(works) != len(batch)
    for index, result in enumerate(results):
        for work in works if is_coalesced else [works[index]]:
            _register_work(result, work)
    return results


def _group(name: Any) -> Any:
    if isinstance(name, torch.ScriptObject):
        return ProcessGroup.unbox(name)
    return name if isinstance(name, ProcessGroup) else _resolve_process_group(name)
