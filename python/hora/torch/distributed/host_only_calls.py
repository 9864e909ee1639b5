"""CUDA tensors in a group that replaces Gloo, if one of its ranks lacks hora's CUDA plugin.

The engine cannot access a GPU without the plugin. As on Gloo, PyTorch then copies the tensors to
host memory and back. All ranks must do so, because the engine rejects operands whose device types
differ between ranks.
"""

from __future__ import annotations

from typing import Any

import torch

from hora import _core
from hora.probes.gpus import has_cuda_plugin
from hora.torch.distributed.methods import first_tensor

_KEY = "hora/ranks_without_cuda_plugin"


def count_missing_plugin(store: Any) -> None:
    """Counts this rank in ``store`` if it has a GPU but no plugin. Call this before it joins."""
    if _has_gpu() and not has_cuda_plugin():
        store.add(_KEY, 1)


def is_plugin_missing(store: Any) -> bool:
    """Returns whether this rank has a GPU and some rank lacks the plugin, once all have joined."""
    return _has_gpu() and (not has_cuda_plugin() or store.add(_KEY, 0) > 0)


def _has_gpu() -> bool:
    return torch.cuda.device_count() > 0  # does not initialize CUDA


class HostOnlyCalls:
    """A ``GroupCalls`` that declines CUDA tensors, so that its caller stages them."""

    def __init__(self, calls: _core.GroupCalls) -> None:
        self._calls = calls

    def call(self, method: str, arguments: tuple[Any, ...], *staging: Any) -> Any:
        """Like ``GroupCalls.call``, but returns None for CUDA tensors."""
        tensor = first_tensor(arguments)
        if tensor is not None and tensor.is_cuda:
            return None
        return self._calls.call(method, arguments, *staging)

    def __getattr__(self, name: str) -> Any:
        """Returns the attribute of the wrapped object."""
        return getattr(self._calls, name)
