"""Serializes plain data (see ``hora.core.plain_data``) as JSON plus a list of PyTorch tensors."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import torch

from hora.core import plain_data
from hora.torch.operations.devices import receiving_gpu
from hora.torch.operations.tensors import MOVABLE, bytes_of, check_tensor, dense

_is_receiving = ContextVar("is_receiving", default=False)


@dataclass
class TensorSpec:
    """Placeholder for a tensor in decoded data. ``index`` is its position in the tensor list."""

    index: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    on_gpu: bool  # whether the sender's tensor is on a GPU

    def allocate(self) -> torch.Tensor:
        """Returns an uninitialized CPU tensor of this dtype and shape."""
        return torch.empty(self.shape, dtype=self.dtype, device="cpu")


def encode(data: Any, where: str) -> tuple[bytes, list[torch.Tensor]]:
    """Returns the JSON text and the tensors that it refers to, in order.

    Raises ``UsageError`` with the path (``where['state'][0]…``) and type of an unsupported value.
    """
    tensors: list[torch.Tensor] = []

    def describe(value: Any, path: str) -> list[Any] | None:
        if not isinstance(value, torch.Tensor):
            return None
        check_tensor(value, path, MOVABLE)
        tensors.append(value)
        return [str(value.dtype).removeprefix("torch."), list(value.shape), value.is_cuda]

    return plain_data.encode(data, where, describe), tensors


def decode(text: bytes) -> tuple[Any, list[TensorSpec]]:
    """Returns the data with a ``TensorSpec`` for each tensor, and the list of those specs."""
    specs: list[TensorSpec] = []

    def add_spec(description: list[Any]) -> TensorSpec:
        dtype, shape, on_gpu = description
        specs.append(TensorSpec(len(specs), getattr(torch, dtype), tuple(shape), on_gpu))
        return specs[-1]

    return plain_data.decode(text, add_spec), specs


def fill(data: Any, tensors: list[torch.Tensor]) -> Any:
    """Replaces each ``TensorSpec`` in decoded data with its CPU tensor from ``tensors``.

    A tensor that was on the sender's GPU is moved to this rank's GPU, if there is one.
    """
    if isinstance(data, TensorSpec):
        tensor = tensors[data.index]
        return tensor.to(receiving_gpu()) if data.on_gpu and torch.cuda.is_available() else tensor
    if isinstance(data, dict):
        return type(data)({key: fill(value, tensors) for key, value in data.items()})
    if isinstance(data, (list, tuple)):
        return type(data)(fill(value, tensors) for value in data)
    return data


def pack(data: Any, where: str) -> torch.Tensor:
    """Serializes data as the length of its JSON text (8 bytes), the text, and the tensors."""
    text, tensors = encode(data, where)
    prefix = bytearray(len(text).to_bytes(8, "little") + text)
    contents = [bytes_of(dense(tensor).cpu()) for tensor in tensors]
    return torch.cat([torch.frombuffer(prefix, dtype=torch.uint8), *contents])


def unpack(packed: torch.Tensor) -> Any:
    """Returns the data that ``pack`` has serialized."""
    end = 8 + int.from_bytes(packed[:8].tolist(), "little")
    data, specs = decode(packed[8:end].numpy().tobytes())
    tensors = [spec.allocate() for spec in specs]
    for tensor in tensors:
        bytes_of(tensor).copy_(packed[end : end + tensor.nbytes])
        end += tensor.nbytes
    return fill(data, tensors)


def to_bytes(data: Any, where: str = "the state") -> memoryview:
    """Returns the memory of the result of ``pack``."""
    array: Any = pack(data, where).numpy()
    return memoryview(array)


def from_bytes(content: bytes | memoryview) -> Any:
    """Reverses ``to_bytes``."""
    return unpack(torch.frombuffer(bytearray(content), dtype=torch.uint8))


@contextmanager
def cuda_tensors_on_own_gpu() -> Iterator[None]:
    """Makes this thread unpickle CUDA tensors onto this rank's GPU instead of the sender's."""
    _register_deserializer()
    token = _is_receiving.set(True)
    try:
        yield
    finally:
        _is_receiving.reset(token)


@functools.cache
def _register_deserializer() -> None:
    # A tensor is unpickled by torch.load. PyTorch's own CUDA deserializer has priority 20.
    torch.serialization.register_package(19, lambda storage: None, _restore_on_own_gpu)


def _restore_on_own_gpu(storage: Any, location: str) -> Any:
    if not _is_receiving.get() or not location.startswith("cuda"):
        return None
    return storage.cuda(receiving_gpu().index) if torch.cuda.is_available() else storage
