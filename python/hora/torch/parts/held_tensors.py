"""Serializes objects apart from the tensors that they hold, whatever holds them.

Each tensor is sent with its own elements only, and stays on its kind of device.
"""

from __future__ import annotations

import io
import math
import pickle
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from hora._internal.pickling import Pickler
from hora.core import plain_data
from hora.errors import UsageError
from hora.frameworks.objects import may_pickle, paused_gc
from hora.torch.operations.tensors import MOVABLE, check_tensor
from hora.torch.serialization import cuda_tensors_on_own_gpu


class Serialized:
    """An object without its tensors.

    Attributes:
        content: The serialized object, in which an index replaces each tensor.
        tensors: The tensors, each of which appears once.
    """

    def __init__(self, value: Any) -> None:
        """Raises ``UsageError`` if the object cannot be serialized."""
        self.tensors: list[torch.Tensor] = []
        self._indices: dict[int, int] = {}
        self._may_pickle = may_pickle(None)
        if not self._may_pickle:
            plain_data.check_types(value, "the object", (torch.Tensor,))
            self.content = plain_data.encode(value, "the object", self._describe)
            return
        stream = io.BytesIO()
        try:
            _Pickler(stream, self).dump(value)
        except Exception as error:
            raise UsageError(f"{type(error).__name__}: {error}") from error
        self.content = stream.getvalue()

    def index_of(self, tensor: torch.Tensor) -> int:
        """Returns the index of a tensor, and adds the tensor if it is new."""
        if id(tensor) not in self._indices:
            self._indices[id(tensor)] = len(self.tensors)
            self.tensors.append(tensor)
        return self._indices[id(tensor)]

    def encode_specs(self, has_grad: bool) -> bytes:
        """Returns what ``decode_specs`` needs. With ``has_grad``, it notes ``requires_grad``."""
        specs = [
            (has_grad and each.requires_grad, _spec(each) if self._is_plain(each) else _copy(each))
            for each in self.tensors
        ]
        return pickle.dumps(specs) if self._may_pickle else plain_data.encode(specs, "the tensors")

    def elements(self, is_cuda: bool) -> list[torch.Tensor]:
        """Returns the bytes of each tensor on one kind of device."""
        on_device = (each for each in self.tensors if each.is_cuda == is_cuda)
        return [as_bytes(each.detach()) for each in on_device if self._is_plain(each)]

    def _is_plain(self, tensor: torch.Tensor) -> bool:
        """Returns whether the dtype, the shape and the elements describe the tensor."""
        if not self._may_pickle:
            return True
        is_dense = tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_nested)
        has_memory = tensor.is_cpu or tensor.is_cuda
        return type(tensor) is torch.Tensor and is_dense and has_memory and not vars(tensor)

    def _describe(self, value: Any, path: str) -> list[Any] | None:
        if not isinstance(value, torch.Tensor):
            return None
        check_tensor(value, path, MOVABLE)
        return [self.index_of(value)]


class _Pickler(Pickler):
    def __init__(self, stream: io.BytesIO, owner: Serialized) -> None:
        super().__init__(stream)
        self._owner = owner

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return _held_tensor, (self._owner.index_of(value),)
        return super().reducer_override(value)


class _Unpickler(pickle.Unpickler):
    def __init__(self, content: bytes, tensors: Sequence[torch.Tensor]) -> None:
        super().__init__(io.BytesIO(content))
        self._tensors = tensors

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._tensors.__getitem__ if found is _held_tensor else found


def _held_tensor(index: int) -> torch.Tensor:
    """Stands for a tensor in a pickle. ``_Unpickler`` replaces this function."""
    raise pickle.UnpicklingError(f"the tensor {index} is not a part of this pickle")


def deserialize(content: bytes, tensors: Sequence[torch.Tensor]) -> Any:
    """Returns the object of ``Serialized.content``, with these tensors in place of its own."""
    with paused_gc():
        if may_pickle(None):
            return _Unpickler(content, tensors).load()
        return plain_data.decode(content, lambda description: tensors[description[0]])


def decode_specs(content: bytes) -> list[tuple[bool, Any]]:
    """Returns whether each tensor has a gradient, and a spec for ``restore_tensors``."""
    with cuda_tensors_on_own_gpu():
        specs = pickle.loads(content) if may_pickle(None) else plain_data.decode(content)
    return list(specs)


def needs_gpu(specs: Sequence[tuple[bool, Any]]) -> bool:
    """Returns whether any tensor has ``elements`` on a GPU."""
    return any(isinstance(spec, tuple) and spec[2] for _, spec in specs)


def restore_tensors(
    specs: Sequence[tuple[bool, Any]], on_host: torch.Tensor, on_gpu: torch.Tensor
) -> Iterator[torch.Tensor]:
    """Yields tensors with their own memory, given their concatenated ``elements``."""
    offsets = [0, 0]
    for _, spec in specs:
        if isinstance(spec, torch.Tensor):
            yield spec
            continue
        dtype, shape, is_cuda = spec
        source = on_gpu if is_cuda else on_host
        tensor = source.new_empty(shape, dtype=getattr(torch, dtype))
        length = math.prod(shape) * tensor.element_size()
        as_bytes(tensor).copy_(source.narrow(0, offsets[is_cuda], length))
        offsets[is_cuda] += length
        yield tensor


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the elements as one row of bytes, which is a view if they are contiguous."""
    flat = tensor.resolve_conj().resolve_neg().contiguous()
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8)


def _spec(tensor: torch.Tensor) -> tuple[str, list[int], bool]:
    return str(tensor.dtype).removeprefix("torch."), list(tensor.shape), tensor.is_cuda


def _copy(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a copy for pickle, which would store all the memory of which a tensor is a view."""
    result = tensor.detach().clone()
    vars(result).update({k: v for k, v in vars(tensor).items() if k not in vars(result)})
    return result
