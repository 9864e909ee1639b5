"""Finds the modules and the trainable tensors to which a divided function refers by name."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from typing import Any

import torch
from torch import nn

from hora.torch.divided.module import DividedModule
from hora.torch.reference_search import DATA, MAX_DEPTH, Names, ReferenceSearch


class References(ReferenceSearch):
    """The result of one search.

    Attributes:
        modules: The modules, by the expression that leads to them.
        tensors: The leaf tensors that need a gradient, by the expression that leads to them.
    """

    def __init__(self, function: Any, arguments: Iterable[tuple[str, Any]]) -> None:
        """Searches from the function, and from its named arguments that have no rows."""
        super().__init__()
        self.modules: dict[str, nn.Module] = {}
        self.tensors: dict[str, torch.Tensor] = {}
        self._found: set[int] = set()  # the IDs of both
        self._visit("", function, (), MAX_DEPTH)
        for name, value in arguments:
            self._visit(name, value, self._first, MAX_DEPTH)
        # The code may pass any of its objects to any of its functions.
        if self._callees:
            for (name, value), names in product(self._objects.values(), self._callees.values()):
                self._visit(name, value, names, MAX_DEPTH - 2)

    def _visit(self, name: str, value: Any, names: Names, depth: int) -> None:
        kind = type(value)  # isinstance would run the code of a proxy
        if issubclass(kind, DATA):
            return
        if issubclass(kind, nn.Module):
            module = value.module if issubclass(kind, DividedModule) else value
            if id(module) not in self._found:
                self.modules[self._add(name or type(module).__name__, module)] = module
        elif issubclass(kind, torch.Tensor):
            if _is_trainable(value) and id(value) not in self._found:
                self.tensors[self._add(name, value)] = value
        else:
            self._enter(name, value, names, depth)

    def _is_target(self, value: Any) -> bool:
        return issubclass(type(value), nn.Module) or _is_trainable(value)

    def _add(self, name: str, value: Any) -> str:
        """Returns a name for a new result that no earlier one has."""
        if name in self.modules or name in self.tensors:
            name = f"{name}#{len(self._found)}"
        self._found.add(id(value))
        return name


def _is_trainable(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, nn.Parameter) and tensor.requires_grad and tensor.is_leaf
