"""The elastic base states of PyTorch."""

from __future__ import annotations

from typing import Any

from hora.elastic.state import BaseObjectState, BaseState
from hora.membership import detect
from hora.torch.elastic.state.stale_samplers import watch_samplers
from hora.torch.objects import broadcast_object


class State(BaseState):
    """Base class of elastic states. Subclasses implement ``save``, ``restore`` and ``sync``.

    The arguments are accepted for compatibility with Horovod and ignored.
    """

    def __init__(self, bcast_object: Any = None, get_rank: Any = None) -> None:
        super().__init__(bcast_object, get_rank)
        if detect.is_elastic():
            watch_samplers()


class ObjectState(BaseObjectState, State):
    """A state of picklable values. Each keyword argument becomes an attribute."""

    _broadcast_object = staticmethod(broadcast_object)
