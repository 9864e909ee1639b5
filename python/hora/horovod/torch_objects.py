"""The ``allgather_object`` of ``horovod.torch``."""

from __future__ import annotations

from typing import Any

from hora.horovod.objects import with_copy_of
from hora.torch import objects

__all__ = ["allgather_object"]


def allgather_object(obj: Any, *args: Any, **kwargs: Any) -> list[Any]:
    """Calls ``hora.torch.allgather_object``, and replaces this rank's entry with a copy."""
    return with_copy_of(obj, objects.allgather_object(obj, *args, **kwargs))
