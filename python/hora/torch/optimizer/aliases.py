"""Searches for tensors that overlap in memory, and for references to an optimizer."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterable
from types import FunctionType, ModuleType
from typing import Any

import torch
from torch import nn, optim


def state_tensors(optimizer: optim.Optimizer, parameters: Iterable[Any]) -> list[torch.Tensor]:
    """Returns the tensors in the entries of some parameters in ``optimizer.state``."""
    entries = (optimizer.state.get(parameter) for parameter in parameters)
    values = (value for own in entries if isinstance(own, dict) for value in list(own.values()))
    return [value for value in values if isinstance(value, torch.Tensor)]


def extent_of(tensor: torch.Tensor) -> int:
    """Returns the number of elements from the first to the last one of a tensor in its storage."""
    if tensor.is_contiguous():
        return tensor.numel()
    axes = zip(tensor.shape, tensor.stride(), strict=True)
    return 1 + sum((size - 1) * stride for size, stride in axes)


def find_overlap(
    tensors: list[torch.Tensor], others: list[torch.Tensor]
) -> tuple[torch.Tensor, torch.Tensor] | None:
    """Returns two tensors whose address ranges overlap. Ignores overlaps within ``others``."""
    both = tensors + others
    ranges = sorted(
        (start, extent_of(tensor) * tensor.element_size(), index)
        for index, tensor in enumerate(both)
        if tensor.layout is torch.strided and tensor.numel() and (start := tensor.data_ptr())
    )
    last = last_of_tensors = (0, 0)  # the highest end so far, and the index of its tensor
    for start, nbytes, index in ranges:
        is_other = index >= len(tensors)
        end, earlier = last_of_tensors if is_other else last
        if start < end:
            return both[earlier], both[index]
        if start + nbytes > last[0]:
            last = start + nbytes, index
        if not is_other:
            last_of_tensors = last
    return None


def refers_to_itself(optimizer: optim.Optimizer) -> bool:
    """Returns whether an attribute or the step leads back to the optimizer, its state or a group.

    The step of a shallow copy would reach the original through such a reference, for example
    through a bound method.
    """
    groups = optimizer.param_groups
    targets = {id(each) for each in (optimizer, optimizer.state, groups, *groups)}
    pending = [
        value
        for name, value in vars(optimizer).items()
        if name not in ("state", "param_groups", "step") and not name.endswith("_hooks")
    ]
    pending.append(type(optimizer).step)
    visited = {}  # holds the objects, so that their IDs stay unique
    while pending:
        value = pending.pop()
        if id(value) in targets:
            return True
        if id(value) not in visited:
            visited[id(value)] = value
            pending += _referents(value)
    return False


def _referents(value: object) -> list[Any]:
    if isinstance(value, (type, ModuleType, torch.Tensor, nn.Module)):
        return []
    if isinstance(value, FunctionType):  # omits its globals
        return [value.__closure__, value.__defaults__]
    return [value()] if isinstance(value, weakref.ref) else gc.get_referents(value)
