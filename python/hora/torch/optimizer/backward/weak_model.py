"""A reference to a model that keeps none of its modules alive."""

from __future__ import annotations

from collections.abc import Iterator
from weakref import WeakValueDictionary

from torch import nn


class WeakModel:
    """Finds the present modules of a model, or of its remaining parts once it has been freed.

    The parts matter because the model may be a temporary container, as in ``ModuleList([a, b])``.
    """

    def __init__(self, model: nn.Module) -> None:
        self._modules = WeakValueDictionary(model.named_modules())  # parents precede children

    def named_modules(self) -> Iterator[tuple[str, nn.Module]]:
        """Yields each module with its path in the model."""
        seen: set[nn.Module] = set()
        prefix = None  # of the paths below the last module that was searched
        for path, module in list(self._modules.items()):
            if prefix is None or not path.startswith(prefix):
                prefix = f"{path}." if path else ""
                yield from module.named_modules(seen, path)
