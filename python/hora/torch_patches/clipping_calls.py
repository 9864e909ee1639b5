"""Wraps the function with which PyTorch's clipping functions group the gradients.

Reason: a version counter does not tell clipping from an accumulation by the script, and a script
may have imported the public functions before the call of ``wrap_optimizer``.
PyTorch versions: all.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

_clip_grad: Any = torch.nn.utils.clip_grad  # typed as Any to allow the patch


@functools.cache
def patch_clipping(before: Callable[[list[torch.Tensor]], None]) -> None:
    """Passes the gradients to ``before`` whenever eager code takes their norm or clips them."""
    original = _clip_grad._group_tensors_by_device_and_dtype

    def group_tensors(lists: list[list[torch.Tensor]], *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            before(lists[0])
        return original(lists, *args, **kwargs)

    _clip_grad._group_tensors_by_device_and_dtype = group_tensors
