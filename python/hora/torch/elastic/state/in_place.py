"""Restores a value into the object that the script may still refer to."""

from __future__ import annotations

from collections import deque
from typing import Any

import numpy
import torch

from hora.torch.operations.tensors import may_overlap

_CONTAINERS = (list, deque, dict, set)
_PICKLE_METHODS = ("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__", "__slots__")
_MAX_DEPTH = 8  # objects may refer to each other in a cycle


def overwrite(target: Any, source: Any) -> bool:
    """Gives ``target`` the content of ``source``. Returns False if that is impossible."""
    if target is source or type(target) is not type(source):
        return target is source
    if isinstance(target, torch.Tensor):
        if is_possible := can_overwrite(target, source):
            target.copy_(source)
        return is_possible
    if type(target) is numpy.ndarray:
        is_same_layout = (target.shape, target.dtype) == (source.shape, source.dtype)
        if is_possible := is_same_layout and target.flags.writeable:
            target[...] = source
        return is_possible
    if isinstance(target, _CONTAINERS):
        target.clear()
        (target.update if isinstance(target, (dict, set)) else target.extend)(source)
    elif not _is_plain_instance(target):
        return False
    if hasattr(target, "__dict__") and vars(target) is not target:
        vars(target).clear()
        vars(target).update(vars(source))
    return True


def can_overwrite(target: torch.Tensor, source: torch.Tensor) -> bool:
    """Returns whether ``target.copy_(source)`` succeeds and reproduces ``source``."""
    if target.layout is not torch.strided or source.layout is not torch.strided:
        return False
    is_writable = not (target.requires_grad or target.is_inference() or may_overlap(target))
    return is_writable and (target.shape, target.dtype) == (source.shape, source.dtype)


def differ_only_in_arrays(first: Any, second: Any, depth: int = 0) -> bool:
    """Returns whether two values are equal if their tensors and arrays are ignored."""
    if first is second or type(first) is not type(second) or depth > _MAX_DEPTH:
        return first is second
    if _is_plain_instance(first):
        first, second = vars(first), vars(second)
    if isinstance(first, dict):
        first, second = list(first.items()), list(second.items())
    if isinstance(first, (list, tuple, deque)):
        pairs = zip(first, second, strict=False)
        is_same_length = len(first) == len(second)
        return is_same_length and all(differ_only_in_arrays(*pair, depth + 1) for pair in pairs)
    if isinstance(first, (torch.Tensor, numpy.ndarray)):
        return True
    is_comparable = isinstance(first, (int, float, str, bytes, set, numpy.generic))
    return is_comparable and repr(first) == repr(second)  # unlike ==, true for two NaNs


def _is_plain_instance(value: Any) -> bool:
    """Returns whether an object consists of its ``__dict__``, all of which a pickle holds."""
    kind: Any = type(value)
    is_default = all(getattr(kind, n, None) is getattr(object, n, None) for n in _PICKLE_METHODS)
    return is_default and kind.__new__ is object.__new__ and hasattr(value, "__dict__")
