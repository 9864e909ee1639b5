"""The elastic base states, with PyTorch's collectives."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from hora.frameworks.elastic_state import BaseObjectState, BaseState
from hora.torch.objects import allgather_object, broadcast_object
from hora.torch.operations.allreduces import Max, allreduce_


class State(BaseState):
    """Base class of elastic states. Subclasses implement ``save``, ``restore`` and ``sync``.

    The arguments are accepted for compatibility with Horovod and ignored.
    """

    def _allreduce_max(self, values: Sequence[int], name: str) -> list[int]:
        tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
        return allreduce_(tensor, op=Max, name=name).tolist()

    def _allgather_object(self, value: Any, name: str) -> list[Any]:
        return allgather_object(value, name, allow_pickle=False)

    def _broadcast_object(self, value: Any, root: int, name: str) -> Any:
        return broadcast_object(value, root, name)


class ObjectState(BaseObjectState, State):
    """A state of picklable values. Each keyword argument becomes an attribute."""
