"""Packs objects into bytes. Their tensors keep their elements, and are not pickled."""

from __future__ import annotations

from struct import Struct
from typing import Any, NamedTuple

import torch

from hora.errors import UsageError
from hora.torch.parts import held_tensors

_LENGTHS = Struct("<qq")  # of the content, and of the tensors' specs

GRADIENT_ERROR = (
    "parallel_loader: a sample has a tensor that requires a gradient, which the exchange between "
    "the ranks would lose. Return tensor.detach() from the dataset, or use the original loader"
)


class Packed(NamedTuple):
    """One object. A worker sends it as one tensor, whatever the number of tensors in it."""

    on_host: torch.Tensor
    on_gpu: torch.Tensor | None = None


def pack(value: Any) -> Packed:
    """Raises ``UsageError`` if the object cannot be sent to other ranks."""
    try:
        held = held_tensors.Serialized(value)
    except UsageError as error:
        raise UsageError(
            f"parallel_loader: cannot send a sample to the other ranks ({error}). Return tensors, "
            "numbers and strings in lists, tuples or dicts, or use the original loader"
        ) from error
    if any(each.requires_grad for each in held.tensors):
        raise UsageError(GRADIENT_ERROR)
    specs = held.encode_specs(False)
    head = bytearray().join([_LENGTHS.pack(len(held.content), len(specs)), held.content, specs])
    on_host = [torch.frombuffer(head, dtype=torch.uint8), *held.elements(is_cuda=False)]
    on_gpu = held.elements(is_cuda=True)
    return Packed(torch.cat(on_host), torch.cat(on_gpu) if on_gpu else None)


def unpack(packed: Packed) -> Any:
    """Returns the object, whose tensors have their own memory."""
    data: Any = packed.on_host.numpy()
    content_length, specs_length = _LENGTHS.unpack_from(data)
    middle = _LENGTHS.size + content_length
    end = middle + specs_length
    specs = held_tensors.decode_specs(bytes(data[middle:end]))
    on_host = packed.on_host[end:]
    on_gpu = on_host if packed.on_gpu is None else packed.on_gpu
    tensors = list(held_tensors.restore_tensors(specs, on_host, on_gpu))
    return held_tensors.deserialize(bytes(data[_LENGTHS.size : middle]), tensors)
