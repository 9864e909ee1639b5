"""Replaces the ``torch.distributed`` functions that accept only PyTorch's built-in backends."""

from __future__ import annotations

import functools
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.legacy_c10d.mixed_group import MixedProcessGroup
from hora.legacy_c10d.patches.c10d_functions import patch_functions
from hora.legacy_c10d.patches.dynamo_groups import register_group_class
from hora.legacy_c10d.process_group import HoraProcessGroup
from hora.legacy_c10d.split import split_group


def _hora_group(group: Any) -> HoraProcessGroup | None:
    """Returns ``group`` (the world if None) if it is a hora group, else None."""
    resolved: Any = dist.group.WORLD if group is None else group
    return resolved if isinstance(resolved, HoraProcessGroup) else None


@functools.cache
def patch_torch_distributed() -> None:
    """Installs the patches, once. They call the original function for other backends."""
    register_group_class(HoraProcessGroup)
    patch_functions(
        monitored_barrier, _set_pg_timeout, split_group, batch_isend_irecv, _get_split_source
    )


def monitored_barrier(
    group: Any = None, timeout: timedelta | float | None = None, wait_all_ranks: bool = False
) -> Any:
    """Replaces PyTorch's function, which requires Gloo."""
    if (resolved := _hora_group(group)) is None:
        return NotImplemented
    if isinstance(timeout, (int, float)):
        timeout = timedelta(seconds=timeout)
    return resolved.monitored_barrier(timeout, wait_all_ranks)


def _set_pg_timeout(timeout: timedelta, group: Any = None) -> Any:
    """Replaces PyTorch's function, which supports only Gloo and NCCL."""
    if (resolved := _hora_group(group)) is None:
        return NotImplemented
    return resolved.set_timeout(timeout)


def _get_split_source(pg: Any, requested_backend: Any = None) -> Any:
    """Keeps PyTorch from splitting the NCCL communicator of a bound hora group for a new group.

    The non-members would wait for the members, which may create a communicator of their own.
    """
    is_own = isinstance(pg, HoraProcessGroup) and not isinstance(pg, MixedProcessGroup)
    return None if is_own else NotImplemented


def batch_isend_irecv(p2p_op_list: list[dist.P2POp]) -> Any:
    """Replaces PyTorch's function, which passes a batch to NCCL only for its own group class."""
    distributed_c10d._check_p2p_op_list(p2p_op_list)
    group = _hora_group(p2p_op_list[0].group)
    is_on_cpu = p2p_op_list[0].tensor.is_cpu
    start = getattr(group, "batch_isend_irecv", None)  # of groups that may have a device group
    return NotImplemented if is_on_cpu or start is None else start(p2p_op_list)
