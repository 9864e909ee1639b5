"""Keeps a trial from changing parameters, as a model with a momentum encoder would.

A copy of the parameters might not fit into memory, and restoring their values would invalidate the
graphs that have saved them. A trial needs only sizes, so it skips the in-place operations instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode


@contextmanager
def preserving_parameters(modules: Iterable[nn.Module]) -> Iterator[None]:
    """Skips in-place operations on the modules' parameters, and undoes assignments to ``data``."""
    parameters = (x for each in modules for x in each.parameters(recurse=False))
    saved = [(x, x.data) for x in parameters if type(x) is nn.Parameter and _storage_of(x)]
    try:
        with _SkipWrites({_storage_of(data) for _, data in saved}):
            yield
    finally:
        for parameter, data in saved:
            if _storage_of(parameter) != _storage_of(data):
                parameter.data = data


class _SkipWrites(TorchFunctionMode):
    def __init__(self, storages: set[int]) -> None:
        super().__init__()
        self._storages = storages

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        name = getattr(function, "__name__", "")
        if args and (name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))):
            targets = args[0] if isinstance(args[0], (list, tuple)) else args[:1]
            if not self._storages.isdisjoint(map(_storage_of, targets)):
                return args[0]
        return function(*args, **(kwargs or {}))


def _storage_of(value: Any) -> int:
    """Returns the ID of a tensor's storage, or 0 if it has none."""
    is_plain = type(value) in (torch.Tensor, nn.Parameter) and torch._C._has_storage(value)
    return value.untyped_storage()._cdata if is_plain else 0
