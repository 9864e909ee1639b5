"""A digest of a dataset's attributes, for datasets whose samples cannot be read in advance.

Reading a stream, even in a forked process, could consume a file, pipe or queue of the training.
"""

from __future__ import annotations

import dis
import enum
import functools
import gc
import hashlib
import inspect
import numbers
import re
import sys
import types
from collections import deque
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any

import numpy
import torch

_MAX_VALUES = 200_000
_MAX_ITEMS = 1024  # of one container or array
_SCALARS = (type(None), numbers.Number, str, bytes, range, enum.Enum, PurePath)
# A streaming dataset of Hugging Face has a private cache, whose keys depend on the process id.
_PRIVATE_CACHE = re.compile(r"'_\w+_cache'")
_WRAPPERS = (types.MethodType, types.CellType, functools.partial, types.SimpleNamespace)


def attributes_digest(dataset: Any) -> str:
    """Returns a digest of the values that ``dataset`` refers to, starting with the nearest ones."""
    digest = hashlib.blake2b(digest_size=16)
    pending = deque([dataset])
    seen: dict[int, Any] = {}  # holds the values, so that no id is reused
    count = 1
    while pending:
        value = pending.popleft()
        text, children = _describe(value)
        digest.update(f"{type(value).__name__} {text}\n".encode(errors="replace"))
        if children and id(value) not in seen and count < _MAX_VALUES:
            seen[id(value)] = value
            pending += children
            count += len(children)
    return digest.hexdigest()


def _describe(value: Any) -> tuple[str, Sequence[Any]]:
    """Returns a text that is the same in every process, and the parts of the value."""
    kind = type(value)
    if issubclass(kind, _SCALARS):
        return repr(value), []
    if issubclass(kind, (torch.Tensor, numpy.ndarray)):
        return _describe_array(value)
    if kind in (list, tuple, deque, set, frozenset):
        items = sorted(value, key=repr) if kind in (set, frozenset) else list(value)
        return str(len(items)), items[:: _stride(len(items))]
    if issubclass(kind, dict):
        keys = [key for key in dict.keys(value) if not _PRIVATE_CACHE.match(repr(key))]
        sample = sorted(keys, key=repr)[:: _stride(len(keys))]
        return str(len(keys)), [*sample, *(dict.get(value, key) for key in sample)]
    return _describe_object(value)


def _describe_object(value: Any) -> tuple[str, Sequence[Any]]:
    kind = type(value)
    if kind is types.FunctionType:
        return value.__qualname__, [value.__closure__, value.__defaults__, value.__kwdefaults__]
    if issubclass(kind, type):  # a local class may take its data from the enclosing function
        return value.__qualname__, [vars(value).get("__iter__")]
    if sys.version_info < (3, 11) and kind is types.GeneratorType and value.gi_frame is not None:
        return value.__qualname__, [value.gi_frame.f_locals]  # its referents omit these
    if not _holds_data(kind):
        return "", []
    getattr(value, "__dict__", None)  # Python creates this dict on demand
    return "", gc.get_referents(value)  # also finds slots, and the sources of built-in iterators


def _describe_array(array: Any) -> tuple[str, Sequence[Any]]:
    try:
        flat = array.flat if isinstance(array, numpy.ndarray) else array.detach().reshape(-1)
        return repr(tuple(array.shape)), [flat[:: _stride(len(flat))].tolist()]
    except (RuntimeError, ValueError):  # a sparse or meta tensor, for example
        return "", []


def _holds_data(kind: type) -> bool:
    """Returns False for models, and for library objects such as clients, which hold process ids."""
    if issubclass(kind, torch.nn.Module):
        return False
    if issubclass(kind, _WRAPPERS) or hasattr(kind, "__iter__") or hasattr(kind, "__getitem__"):
        return True
    return not is_library_class(kind)


def is_library_class(kind: type) -> bool:
    """Returns whether a class is from the standard library or from an installed package."""
    module = str(kind.__module__)
    file = str(getattr(sys.modules.get(module), "__file__", ""))
    return module.partition(".")[0] in sys.stdlib_module_names or "-packages/" in file


def library_attributes(kind: type) -> set[str]:
    """Returns the names that the library's base classes of a script's trainer define or assign."""
    names: set[str] = set()
    for base in filter(is_library_class, kind.__mro__):
        names.update(vars(base))
        for method in filter(inspect.isfunction, vars(base).values()):
            instructions = dis.get_instructions(inspect.unwrap(method))
            names.update(each.argval for each in instructions if each.opname == "STORE_ATTR")
    return names


def _stride(length: int) -> int:
    return length // _MAX_ITEMS + 1
