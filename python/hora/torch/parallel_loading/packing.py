"""Packs objects into bytes. Their tensors keep their elements, and are not pickled."""

from __future__ import annotations

import math
from collections.abc import Sequence
from struct import Struct
from typing import Any, NamedTuple

import torch

from hora.errors import UsageError
from hora.torch.parts import held_tensors

_LENGTHS = Struct("<qq")  # of the content, and of the tensors' specs
_MAX_GROUPED_ELEMENTS = 4096  # of a tensor. For a larger one, two more copies cost more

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
    content = torch.frombuffer(bytearray(held.content), dtype=torch.uint8)
    held = held_tensors.Serialized([content, *_grouped(held.tensors)])
    specs = held.encode_specs(False)
    head = bytearray().join([_LENGTHS.pack(len(held.content), len(specs)), held.content, specs])
    on_host = [torch.frombuffer(head, dtype=torch.uint8), *held.elements(is_cuda=False)]
    on_gpu = held.elements(is_cuda=True)
    return Packed(torch.cat(on_host), torch.cat(on_gpu) if on_gpu else None)


def unpack(packed: Packed) -> Any:
    """Returns the object, each of whose tensors has its own memory."""
    data: Any = packed.on_host.numpy()
    content_length, specs_length = _LENGTHS.unpack_from(data)
    middle = _LENGTHS.size + content_length
    end = middle + specs_length
    specs = held_tensors.decode_specs(bytes(data[middle:end]))
    on_host = packed.on_host[end:]
    on_gpu = on_host if packed.on_gpu is None else packed.on_gpu
    tensors = list(held_tensors.restore_tensors(specs, on_host, on_gpu))
    content, groups, others = held_tensors.deserialize(bytes(data[_LENGTHS.size : middle]), tensors)
    by_index = dict(others)
    for elements, indices, shapes in groups:
        parts = elements.split_with_sizes(list(map(math.prod, shapes)))
        copies = map(torch.clone, map(torch.Tensor.view, parts, shapes))
        by_index.update(zip(indices, copies, strict=True))
    tensors = [by_index[each] for each in range(len(by_index))]
    return held_tensors.deserialize(content.numpy().tobytes(), tensors)


def _grouped(tensors: Sequence[torch.Tensor]) -> tuple[list[Any], list[Any]]:
    """Concatenates the small, plain tensors of each dtype, which shortens the time per tensor.

    Returns the elements, indices and shapes of each group, and each other tensor with its index.
    """
    members: dict[tuple[torch.dtype, torch.device], list[int]] = {}
    others = []
    for index, each in enumerate(tensors):
        is_dense = each.layout is torch.strided and not (each.is_quantized or each.is_nested)
        is_plain = type(each) is torch.Tensor and is_dense and not vars(each)
        if is_plain and each.numel() <= _MAX_GROUPED_ELEMENTS:
            members.setdefault((each.dtype, each.device), []).append(index)
        else:
            others.append((index, each))
    groups = [
        (
            torch.cat([tensors[x].flatten() for x in each]),
            each,
            [(*tensors[x].shape,) for x in each],
        )
        for each in members.values()
    ]
    return groups, others
