"""Delays the reduction of an incomplete sum until a reader of ``param_groups`` uses a gradient."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch


def is_in_backward() -> bool:
    """Returns whether the caller runs inside a backward pass."""
    return torch._C._current_autograd_node() is not None


class AccessWatch:
    """Calls a function before the first access to some tensors. Changes their class until then."""

    def __init__(self) -> None:
        self._before_access: Callable[[], None] | None = None
        self._tensors: list[torch.Tensor] = []
        methods = {"__slots__": (), "__torch_function__": staticmethod(self._call)}
        self._class = type("Tensor", (torch.Tensor,), methods)

    def start(self, tensors: Iterable[torch.Tensor], before_access: Callable[[], None]) -> None:
        """Watches these tensors, except for subclasses. A backward pass cancels the call."""
        self.stop()
        self._before_access = before_access
        for tensor in tensors:
            if type(tensor) is torch.Tensor:
                tensor.__class__ = self._class
                self._tensors.append(tensor)

    def stop(self) -> None:
        """Restores the tensors."""
        self._before_access = None
        while self._tensors:
            self._tensors.pop().__class__ = torch.Tensor

    def _call(
        self, function: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        before_access = self._before_access
        self.stop()
        if before_access is not None and not is_in_backward():
            before_access()
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **(kwargs or {}))
