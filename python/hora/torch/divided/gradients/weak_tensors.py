"""A list of tensors that keeps no model alive."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator

import torch


class WeakTensors:
    """Yields those of its tensors that are still alive, in order."""

    def __init__(self, tensors: Iterable[torch.Tensor], held: Iterable[torch.Tensor]) -> None:
        """A graph keeps the tensors in ``held`` alive for as long as this object.

        They get no weak reference, because ``torch.utils.swap_tensors`` rejects such tensors.
        """
        strong = set(map(id, held))
        self._items = [each if id(each) in strong else weakref.ref(each) for each in tensors]

    def __iter__(self) -> Iterator[torch.Tensor]:
        found = (each() if isinstance(each, weakref.ref) else each for each in self._items)
        return (each for each in found if each is not None)
