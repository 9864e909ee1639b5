"""Conversion of values to plain data and back, which preserves their exact types.

A value that is not plain data (see ``serialization``) becomes a dict with a type tag. Decoding
imports no module and runs no stored code, except for pickles, which the caller can forbid.
"""

from __future__ import annotations

import enum
import functools
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping
from pathlib import PosixPath
from typing import Any

import numpy
import torch
from numpy.lib.format import descr_to_dtype, dtype_to_descr

from hora.compat.module_aliases import MOVED
from hora.elastic import references
from hora.errors import UsageError
from hora.torch.elastic.distributed import fsdp
from hora.torch.elastic.state.parts import Parts
from hora.torch.operations.tensors import MOVABLE, check_tensor

TAG = "\0type"  # no user key starts like this
_SCALARS = frozenset({bool, int, float, str, type(None)})
_FACTORIES = {repr(kind): kind for kind in (None, bool, int, float, str, list, tuple, dict)}


def bytes_to_tensor(content: bytes) -> torch.Tensor:
    """Returns a copy of the bytes as a CPU tensor."""
    return torch.from_numpy(numpy.frombuffer(bytearray(content), dtype=numpy.uint8))


def _make_array(parts: list[Any]) -> Any:
    descr, shape, content = parts
    return numpy.frombuffer(bytearray(content), descr_to_dtype(descr)).reshape(shape)


# For each type: a function that returns the parts of a value, and its inverse.
_CONVERTERS: dict[type, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    dict: (lambda value: list(value.items()), dict),  # for keys that are not scalars
    OrderedDict: (dict, OrderedDict),
    Counter: (dict, Counter),
    deque: (lambda value: [list(value), value.maxlen], lambda parts: deque(*parts)),
    bytes: (bytes_to_tensor, lambda tensor: tensor.numpy().tobytes()),
    complex: (lambda value: [value.real, value.imag], lambda parts: complex(*parts)),
    range: (lambda value: [value.start, value.stop, value.step], lambda parts: range(*parts)),
    PosixPath: (str, PosixPath),
    torch.Size: (list, torch.Size),
    torch.device: (str, torch.device),
    torch.dtype: (lambda value: str(value).removeprefix("torch."), lambda name: vars(torch)[name]),
}
_DECODERS: dict[str, Callable[[Any], Any]] = {
    **{kind.__name__: decode for kind, (_, decode) in _CONVERTERS.items()},
    "defaultdict": lambda parts: defaultdict(_FACTORIES[parts[0]], parts[1]),
    "ndarray": _make_array,
    "numpy scalar": lambda parts: _make_array(parts)[()],
    "namedtuple": lambda parts: _find_class(parts[0], tuple)._make(parts[1]),
    "enum": lambda parts: _find_class(parts[0], enum.Enum)(parts[1]),
    "Parameter": lambda parts: torch.nn.Parameter(*parts),
    "leaf tensor": lambda tensor: tensor.requires_grad_(),
    "sparse tensor": lambda parts: torch.sparse_coo_tensor(
        *parts[:3], is_coalesced=parts[3], check_invariants=True
    ),
}


class ValueEncoding:
    """Encodes and decodes the values of one state.

    Args:
        objects: Objects that the state restores in place, by name. A value that contains one of
            them stores only its name.
        pickle_error: If not empty, pickle is forbidden, and this text gives the reason.
        verified: The types whose pickles are known to load. The encoder adds to this set.
            With None, it loads no pickle, so it creates no second object with a finalizer.
        refers_to_parts: Whether ``encode`` also stores only the names of the objects' ``Parts``.

    Attributes:
        has_shards: Whether ``encode`` has stored the shard of a ``DTensor``.
    """

    def __init__(
        self,
        objects: Mapping[str, Any],
        pickle_error: str,
        verified: set[type] | None,
        *,
        refers_to_parts: bool = False,
    ) -> None:
        self.has_shards = False
        self._parts = Parts(objects)
        self._refers_to_parts = refers_to_parts
        self._objects = objects
        self._names = {id(value): name for name, value in objects.items()}
        self._pickle_error = pickle_error
        self._verified = verified

    def encode(self, value: Any, where: str) -> Any:
        """Returns plain data that may share tensors with ``value``.

        Raises ``UsageError``, prefixed with the path from ``where``, if a part cannot be restored.
        """
        kind = type(value)
        if kind in _SCALARS:
            return value
        if described := self._describe(value):
            return {TAG: described[0], "parts": self.encode(described[1], where)}
        if kind is dict and _SCALARS.issuperset(map(type, value)):
            return {
                key: item if type(item) in _SCALARS else self.encode(item, f"{where}[{key!r}]")
                for key, item in value.items()
            }
        if kind is list or kind is tuple:
            return kind(
                item if type(item) in _SCALARS else self.encode(item, f"{where}[{index}]")
                for index, item in enumerate(value)
            )
        if _is_plain_tensor(value):
            return value
        tag, parts = _split(value) or ("pickle", self._pickle(value, where))
        return {TAG: tag, "parts": self.encode(parts, where)}

    def decode(self, data: Any) -> Any:
        """Returns the value that ``encode`` converted. It may share tensors with ``data``."""
        kind = type(data)
        if kind is list or kind is tuple:
            return kind(map(self.decode, data))
        if kind is not dict:
            return data
        if TAG not in data:
            return {key: self.decode(item) for key, item in data.items()}
        tag = data[TAG]
        parts = self.decode(data["parts"])
        if tag in ("reference", "part", "DTensor"):
            return self._resolve(tag, parts)
        return self._unpickle(parts) if tag == "pickle" else _DECODERS[tag](parts)

    @functools.cached_property
    def _meshes(self) -> dict[str, Any]:
        return fsdp.find_meshes(list(self._objects.values()))

    def _pickle(self, value: Any, where: str) -> bytes:
        subject = f"{where} is of type {type(value).__name__}"
        if self._pickle_error:
            raise UsageError(f"{subject}, which needs pickle: {self._pickle_error}")
        try:
            content = references.dumps(value, self._describe)
            if self._verified is not None and type(value) not in self._verified:
                self._unpickle(content)
                self._verified.add(type(value))
        except Exception as error:
            raise UsageError(
                f"{subject} and cannot be restored from a commit ({type(error).__name__}: "
                f"{error}). Remove it from the state, or give it state_dict and load_state_dict"
            ) from error
        return content

    def _unpickle(self, content: bytes) -> Any:
        if self._pickle_error:
            raise UsageError(f"the stored state contains a pickle: {self._pickle_error}")
        return references.loads(content, lambda tagged: self._resolve(*tagged))

    def _describe(self, value: Any) -> tuple[str, Any] | None:
        """Returns the tag and the parts of a value that depends on the objects of the state."""
        if id(value) in self._names:
            return "reference", self._names[id(value)]
        if self._refers_to_parts and (description := self._parts.describe(value)):
            return "part", description
        if fsdp.is_dtensor(value):
            self.has_shards = True
            return "DTensor", fsdp.split_dtensor(value)
        return None

    def _resolve(self, tag: str, parts: Any) -> Any:
        """Reverses ``_describe``."""
        if tag == "DTensor":
            return fsdp.make_dtensor(parts, self._meshes)
        return self._objects[parts] if tag == "reference" else self._parts.resolve(parts)


def _is_plain_tensor(value: Any) -> bool:
    if type(value) is torch.Tensor and value.layout is torch.strided and not value.requires_grad:
        # The common case, checked quickly. Quantized dtypes are not movable.
        return value.dtype in MOVABLE and (value.is_cpu or value.is_cuda) and not value.is_nested
    if not isinstance(value, torch.Tensor) or isinstance(value, torch.nn.Parameter):
        return False
    return not (value.requires_grad and value.is_leaf) and _is_dense(value)


def _is_dense(tensor: torch.Tensor) -> bool:
    try:
        check_tensor(tensor, "", MOVABLE)
    except UsageError:
        return False
    return True


def _split(value: Any) -> tuple[str, Any] | None:
    """Returns the type tag and the parts of a value, or None if the value needs pickle."""
    kind = type(value)
    if kind in _CONVERTERS:
        return kind.__name__, _CONVERTERS[kind][0](value)
    if isinstance(value, torch.Tensor):
        return _split_tensor(value)
    if kind is defaultdict and repr(value.default_factory) in _FACTORIES:
        return "defaultdict", [repr(value.default_factory), dict(value)]
    if (kind is numpy.ndarray or isinstance(value, numpy.generic)) and not value.dtype.hasobject:
        tag = "ndarray" if kind is numpy.ndarray else "numpy scalar"
        array = numpy.asarray(value)
        return tag, [dtype_to_descr(array.dtype), array.shape, array.tobytes()]
    name = f"{kind.__module__}:{kind.__qualname__}"
    if _lookup(name) is kind and isinstance(value, enum.Enum):
        return "enum", [name, value.value]
    is_named_tuple = isinstance(value, tuple) and hasattr(kind, "_make")
    return ("namedtuple", [name, list(value)]) if _lookup(name) is kind and is_named_tuple else None


def _split_tensor(tensor: torch.Tensor) -> tuple[str, Any] | None:
    if tensor.layout is torch.sparse_coo and not tensor.requires_grad:
        parts = [tensor._indices(), tensor._values(), tensor.shape, tensor.is_coalesced()]
        return "sparse tensor", parts
    if not _is_dense(tensor):
        return None
    if isinstance(tensor, torch.nn.Parameter):
        return "Parameter", [tensor.detach(), tensor.requires_grad]
    return "leaf tensor", tensor.detach()


def _lookup(name: str) -> Any:
    """Returns the object "module:qualified.name" of an imported module, or None."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(MOVED.get(module, module))
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _find_class(name: str, base: type) -> Any:
    found = _lookup(name)
    if not (isinstance(found, type) and issubclass(found, base)):
        raise UsageError(
            f"the stored state contains a value of class {name}, which is not defined. Define or "
            "import the class before the training function is called"
        )
    return found
