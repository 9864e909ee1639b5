"""Tells the leaves that a call creates, which belong to a part, from those that existed before."""

from __future__ import annotations

import gc
from collections.abc import Iterable

import torch

from hora import _core


class NewTensors:
    """The tensors that are created between the constructor and ``close``. It keeps none alive."""

    def __init__(self) -> None:
        self._created = _core.NewObjects(torch.Tensor)
        self._given: set[int] = set()
        gc.callbacks.append(self._created)

    def add(self, tensors: Iterable[object]) -> None:
        """Adds rows that needed no gradient before the call. They must stay alive until its end."""
        self._given.update(map(id, tensors))

    def select(self, tensors: list[torch.Tensor]) -> set[int]:
        """Returns the ``id`` of those of the tensors that are new."""
        if tensors:
            self._created.update()
        return {id(x) for x in tensors if x in self._created or id(x) in self._given}

    def close(self) -> None:
        """Ends the recording."""
        if self._created in gc.callbacks:
            gc.callbacks.remove(self._created)
