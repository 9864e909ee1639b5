"""Names for the parameters, buffers and submodules inside the objects of a state.

A value that refers to such a part, as a moving average does, stores only the name. A copy would
stop following the training.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch

from hora.errors import UsageError
from hora.torch.optimizer import DistributedOptimizer
from hora.torch.optimizer.aliases import extent_of
from hora.torch.optimizer.parameter_names import parameters_of


class Parts:
    """The parts that the objects have when this class first needs them. Not thread-safe."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._objects = objects

    def describe(self, value: Any) -> list[Any] | None:
        """Returns plain data that identifies a part or a view of one; None for other values."""
        if not isinstance(value, (torch.Tensor, torch.nn.Module, torch.optim.Optimizer)):
            return None
        if name := self._names.get(id(value)):
            return [name]
        if not (isinstance(value, torch.Tensor) and _has_storage(value)) or value.requires_grad:
            return None
        for name, part in self._by_storage.get(value.untyped_storage().data_ptr(), ()):
            offset = value.storage_offset() - part.storage_offset()
            if value.dtype == part.dtype and 0 <= offset <= extent_of(part) - extent_of(value):
                return [name, offset, list(value.shape), list(value.stride())]
        return None

    def resolve(self, description: list[Any]) -> Any:
        """Reverses ``describe``. Raises ``UsageError`` if the part does not exist."""
        name, *view = description
        if name not in self._by_name:
            raise UsageError(
                f"the stored state refers to '{name}', which this process lacks. Create the model "
                "and the optimizer as the process that saved the state did"
            )
        part = self._by_name[name]
        if not view:
            return part
        offset, shape, stride = view
        return part.detach().as_strided(shape, stride, part.storage_offset() + offset)

    @functools.cached_property
    def _by_name(self) -> dict[str, Any]:
        found: dict[str, Any] = {}
        # The order decides the name of a shared part, so it must be the same on all ranks.
        objects = sorted(self._objects.items())
        for name, item in objects:
            if isinstance(item, torch.nn.Module):
                found.update(item.named_modules(prefix=name))
                found.update(item.named_parameters(name))
                found.update(item.named_buffers(name))
            elif isinstance(item, torch.Tensor):
                found[name] = item
        for name, item in objects:
            if isinstance(item, torch.optim.Optimizer):
                found.update((f"{name}.{i}", each) for i, each in enumerate(parameters_of(item)))
            if isinstance(item, DistributedOptimizer):
                found[f"{name}.inner"] = item._inner
        return found

    @functools.cached_property
    def _names(self) -> dict[int, str]:
        return {id(part): name for name, part in reversed(self._by_name.items())}

    @functools.cached_property
    def _by_storage(self) -> dict[int, list[tuple[str, torch.Tensor]]]:
        found = defaultdict(list)
        for name, part in self._by_name.items():
            if _has_storage(part):
                found[part.untyped_storage().data_ptr()].append((name, part))
        return found


def _has_storage(value: Any) -> bool:
    if type(value) not in (torch.Tensor, torch.nn.Parameter) or value.layout is not torch.strided:
        return False
    return not (value.is_nested or value.is_meta) and value.numel() > 0
