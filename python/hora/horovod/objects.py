"""Horovod's ``allgather_object``, whose result holds a copy of the caller's own object."""

from __future__ import annotations

import io
import pickle
from types import FunctionType
from typing import Any

from hora.frameworks import objects

try:
    from cloudpickle import CloudPickler as Pickler  # type: ignore[import-untyped]
except ImportError:
    from pickle import Pickler

__all__ = ["allgather_object"]


def allgather_object(obj: Any, *args: Any, **kwargs: Any) -> list[Any]:
    """Calls ``hora.keras.allgather_object``, and replaces this rank's entry with a copy."""
    return with_copy_of(obj, objects.allgather_object(obj, *args, **kwargs))


def with_copy_of(own: Any, gathered: list[Any]) -> list[Any]:
    """Returns the gathered objects with a copy in place of ``own``."""
    return [_copy(each) if each is own else each for each in gathered]


def _copy(obj: Any) -> Any:
    """Copies by pickling, because ``deepcopy`` rejects objects such as a tensor with a graph."""
    stream = io.BytesIO()
    pickler = _CopyPickler(stream)
    pickler.dump(obj)
    stream.seek(0)
    return _CopyUnpickler(stream, pickler.definitions).load()


class _CopyPickler(Pickler):  # type: ignore[misc]
    """Keeps classes and functions out of the stream.

    cloudpickle would replace the methods of the script's classes with copies, which no longer see
    changes of the script's global variables.
    """

    def __init__(self, stream: io.BytesIO) -> None:
        super().__init__(stream, pickle.HIGHEST_PROTOCOL)
        self.definitions: dict[int, Any] = {}

    def persistent_id(self, obj: Any) -> int | None:
        if not isinstance(obj, (type, FunctionType)):
            return None
        self.definitions[id(obj)] = obj
        return id(obj)


class _CopyUnpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO, definitions: dict[int, Any]) -> None:
        super().__init__(stream)
        self._definitions = definitions

    def persistent_load(self, key: int) -> Any:
        return self._definitions[key]
