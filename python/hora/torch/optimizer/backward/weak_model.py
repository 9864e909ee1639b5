"""A reference to a model that keeps none of its modules alive."""

from __future__ import annotations

from collections.abc import Iterator
from weakref import WeakValueDictionary

from torch import nn


class WeakModel:
    """Finds a model, or its remaining parts if it was temporary, such as ``ModuleList([a, b])``."""

    def __init__(self, model: nn.Module) -> None:
        self._modules = WeakValueDictionary(model.named_modules())  # parents precede children

    def modules(self) -> list[nn.Module]:
        """Returns all modules that are alive."""
        return list(self._modules.values())

    def parts(self) -> Iterator[tuple[str, nn.Module]]:
        """Yields the outermost modules that are alive, with their paths in the model."""
        prefix = None  # of the paths below the last part
        for path, module in list(self._modules.items()):
            if prefix is None or not path.startswith(prefix):
                prefix = f"{path}." if path else ""
                yield path, module
