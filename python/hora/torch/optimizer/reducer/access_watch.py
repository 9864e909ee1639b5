"""Detection of scripts that access gradients between the backward pass and the reduction."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch

_DATA: Any = torch.Tensor.data  # a descriptor


def is_in_backward() -> bool:
    """Returns whether the caller runs inside a backward pass."""
    return torch._C._current_autograd_node() is not None


class AccessWatch:
    """Records an access to some tensors, by changing their class.

    A version counter reveals neither reads nor changes through ``.data``.

    Attributes:
        before_access: If set, runs before the first access. A backward pass cancels it.
        tracks_data: If True, the watch continues after an access, and every write through ``.data``
            increments the version.
    """

    def __init__(self) -> None:
        self.before_access: Callable[[], None] | None = None
        self._tensors: list[torch.Tensor] = []
        self._was_accessed = self.tracks_data = False
        methods = {"__slots__": (), "__torch_function__": staticmethod(self._call)}
        self._class = type("Tensor", (torch.Tensor,), methods)

    def start(self, tensors: Iterable[torch.Tensor | None]) -> None:
        """Watches more tensors. Ignores subclasses."""
        for tensor in tensors:
            if type(tensor) is torch.Tensor:
                tensor.__class__ = self._class
                self._tensors.append(tensor)

    def stop(self) -> bool:
        """Restores the tensors, and returns whether one was accessed since the last call."""
        while self._tensors:
            self._tensors.pop().__class__ = torch.Tensor
        was_accessed, self._was_accessed = self._was_accessed, False
        return was_accessed

    def _call(
        self, function: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if self.before_access is not None:
            self.stop()
            if not is_in_backward():
                self.before_access()
        elif not is_in_backward():
            if not self.tracks_data:
                self.stop()
            self._was_accessed = True
        with torch._C.DisableTorchFunctionSubclass():
            if self.tracks_data and function == _DATA.__get__:
                return args[0].detach()  # shares the version counter
            if self.tracks_data and function == _DATA.__set__:
                torch.autograd.graph.increment_version(args[0])
            return function(*args, **(kwargs or {}))
