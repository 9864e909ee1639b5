"""The elastic base states of PyTorch."""

from __future__ import annotations

from hora.elastic.state import BaseObjectState, BaseState
from hora.torch.objects import broadcast_object


class State(BaseState):
    """Base class of elastic states. Subclasses implement ``save``, ``restore`` and ``sync``.

    The arguments are accepted for compatibility with Horovod and ignored.
    """


class ObjectState(BaseObjectState, State):
    """A state of picklable values. Each keyword argument becomes an attribute."""

    _broadcast_object = staticmethod(broadcast_object)
