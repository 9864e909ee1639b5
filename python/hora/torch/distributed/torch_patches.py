"""Patches the ``torch.distributed`` functions that accept only PyTorch's built-in backends."""

from __future__ import annotations

import functools
import inspect
import types
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d

from hora.torch.distributed.dynamo import never_compile, register_group_class
from hora.torch.distributed.mixed_group import RoutingProcessGroup
from hora.torch.distributed.process_group import HoraProcessGroup
from hora.torch.distributed.split import split_group


def _hora_group(group: Any) -> HoraProcessGroup | None:
    """Returns ``group`` (the world if None) if it is a hora group, else None."""
    resolved: Any = dist.group.WORLD if group is None else group
    return resolved if isinstance(resolved, HoraProcessGroup) else None


@functools.cache
def patch_torch_distributed() -> None:
    """Installs the patches, once. They call the original function for other backends."""
    register_group_class(HoraProcessGroup)
    for patch in (monitored_barrier, _set_pg_timeout, split_group, batch_isend_irecv):
        if function := getattr(distributed_c10d, patch.__name__, None):
            _patch_in_place(inspect.unwrap(function), never_compile(patch))


def _patch_in_place(function: Any, patch: Callable[..., Any]) -> None:
    """Makes ``function`` call ``patch``, and its own code if that returns ``NotImplemented``.

    The function keeps its identity, so the patch also reaches modules that imported it by name.
    """
    original = types.FunctionType(function.__code__, function.__globals__)
    original.__defaults__, original.__kwdefaults__ = function.__defaults__, function.__kwdefaults__
    function.__code__ = _call_with_fallback.__code__
    function.__defaults__ = None
    function.__kwdefaults__ = {"_patch": patch, "_original": original}
    function.__wrapped__ = original  # for inspect.signature


@never_compile
def _call_with_fallback(*args: Any, _patch: Any, _original: Any, **kwargs: Any) -> Any:
    """The code of a patched function. It runs with PyTorch's globals, so it must use none."""
    result = _patch(*args, **kwargs)
    return _original(*args, **kwargs) if result is NotImplemented else result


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


def batch_isend_irecv(p2p_op_list: list[dist.P2POp]) -> Any:
    """Replaces PyTorch's function, which passes a batch to NCCL only for its own group class."""
    distributed_c10d._check_p2p_op_list(p2p_op_list)
    group = _hora_group(p2p_op_list[0].group)
    if not isinstance(group, RoutingProcessGroup) or p2p_op_list[0].tensor.is_cpu:
        return NotImplemented
    return group.batch_isend_irecv(p2p_op_list)
