"""Serializes plain data as JSON plus a list of tensors, without pickle.

Plain data is None, bool, int, float, str, tensors, and lists, tuples and dicts of these, with
scalar keys. Tuples, integer keys, ``Counter`` and every bit of a float are preserved. Other
subclasses become their base class.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict
from typing import Any

import torch

from hora.errors import UsageError
from hora.torch.operations.tensors import MOVABLE, check_tensor

_SCALARS = (bool, int, float, str, type(None))
_EXACT = (*_SCALARS, dict, OrderedDict, Counter, list, tuple)


class TensorSpec:
    """Placeholder for a tensor in decoded data. ``index`` is its position in the tensor list."""

    def __init__(
        self, index: int, dtype: torch.dtype, shape: tuple[int, ...], on_gpu: bool
    ) -> None:
        self.index = index
        self.dtype = dtype
        self.shape = shape
        self.on_gpu = on_gpu  # whether the sender's tensor is on a GPU

    def allocate(self) -> torch.Tensor:
        """Returns an uninitialized CPU tensor of this dtype and shape."""
        return torch.empty(self.shape, dtype=self.dtype, device="cpu")


def encode(data: Any, where: str) -> tuple[bytes, list[torch.Tensor]]:
    """Returns the JSON text and the tensors that it refers to, in order.

    Raises ``UsageError`` with the path (``where['state'][0]…``) and type of an unsupported value.
    """
    tensors: list[torch.Tensor] = []
    return json.dumps(_encode(data, where, tensors)).encode(), tensors


def decode(text: bytes) -> tuple[Any, list[TensorSpec]]:
    """Returns the data with a ``TensorSpec`` for each tensor, and the list of those specs."""
    specs: list[TensorSpec] = []
    return _decode(json.loads(text), specs), specs


def fill(data: Any, tensors: list[torch.Tensor]) -> Any:
    """Replaces each ``TensorSpec`` in decoded data with its CPU tensor from ``tensors``.

    A tensor that was on the sender's GPU is moved to the current GPU, if there is one.
    """
    if isinstance(data, TensorSpec):
        tensor = tensors[data.index]
        return tensor.to("cuda") if data.on_gpu and torch.cuda.is_available() else tensor
    if isinstance(data, dict):
        return type(data)({key: fill(value, tensors) for key, value in data.items()})
    if isinstance(data, (list, tuple)):
        return type(data)(fill(value, tensors) for value in data)
    return data


def check_plain_types(data: Any, where: str = "the object") -> Any:
    """Returns ``data``. Raises ``UsageError`` for types that need pickle, such as named tuples."""
    if type(data) not in _EXACT and not isinstance(data, torch.Tensor):
        raise UsageError(
            f"{where} is of type {type(data).__name__}, which needs pickle: with HORA_NO_PICKLE=1, "
            "objects and elastic states hold numbers, strings, lists, tuples, dicts and tensors"
        )
    if isinstance(data, (dict, list, tuple)):
        for key, value in data.items() if isinstance(data, dict) else enumerate(data):
            check_plain_types(value, f"{where}[{key!r}]")
    return data


def _encode(data: Any, where: str, tensors: list[torch.Tensor]) -> Any:
    # Every non-scalar becomes {"<tag>": …}, so user data cannot be mistaken for a tag.
    if isinstance(data, torch.Tensor):
        check_tensor(data, where, MOVABLE)
        tensors.append(data)
        dtype = str(data.dtype).removeprefix("torch.")
        return {"tensor": [dtype, list(data.shape), data.is_cuda]}
    if isinstance(data, dict):
        for key in data:
            if type(key) not in _SCALARS:
                raise UsageError(
                    f"{where} has a key of unsupported type {type(key).__name__}: {key!r}"
                )
        return {
            "counter" if isinstance(data, Counter) else "dict": [
                [key, _encode(value, f"{where}[{key!r}]", tensors)] for key, value in data.items()
            ]
        }
    if isinstance(data, (list, tuple)):
        items = [_encode(value, f"{where}[{index}]", tensors) for index, value in enumerate(data)]
        return {"tuple" if isinstance(data, tuple) else "list": items}
    if isinstance(data, _SCALARS):
        return data
    raise UsageError(
        f"{where} is of type {type(data).__name__}, which is neither plain data nor a tensor"
    )


def _decode(node: Any, specs: list[TensorSpec]) -> Any:
    if not isinstance(node, dict):
        return node
    ((tag, content),) = node.items()
    if tag == "tensor":
        dtype = getattr(torch, content[0])
        specs.append(TensorSpec(len(specs), dtype, tuple(content[1]), content[2]))
        return specs[-1]
    if tag in ("dict", "counter"):
        found = {key: _decode(value, specs) for key, value in content}
        return Counter(found) if tag == "counter" else found
    items = [_decode(value, specs) for value in content]
    return tuple(items) if tag == "tuple" else items
