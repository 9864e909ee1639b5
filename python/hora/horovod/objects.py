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
    definitions: list[Any] = []
    _CopyPickler(stream, definitions).dump(obj)
    stream.seek(0)
    with objects.paused_gc():
        return _CopyUnpickler(stream, definitions).load()


class _Definition:
    """The name under which a stream refers to a class or a function, with its index."""


class _CopyPickler(Pickler):  # type: ignore[misc]
    """Keeps classes and functions out of the stream.

    cloudpickle would replace the methods of the script's classes with copies, which no longer see
    changes of the script's global variables.
    """

    def __init__(self, stream: io.BytesIO, definitions: list[Any]) -> None:
        super().__init__(stream, pickle.HIGHEST_PROTOCOL)
        self._definitions = definitions

    # Unlike persistent_id, this method is not called for numbers, strings and plain containers.
    def reducer_override(self, obj: Any) -> Any:
        if obj is _Definition or not isinstance(obj, (type, FunctionType)):
            return NotImplemented
        self._definitions.append(obj)
        return _Definition, (len(self._definitions) - 1,)


class _CopyUnpickler(pickle.Unpickler):
    def __init__(self, stream: io.BytesIO, definitions: list[Any]) -> None:
        super().__init__(stream)
        self._definitions = definitions

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._definitions.__getitem__ if found is _Definition else found
