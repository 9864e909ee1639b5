"""Small summaries of tensors and samples."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from typing import Any
from zlib import crc32

import numpy
import torch

from hora.cli.verify.records import Measurement, Sketch
from hora.torch.parts.containers import flatten
from hora.torch.parts.divided_field import DividedField

# The error of an estimated norm is about 1 / sqrt(2 * width), or 6%. The width is prime, so that
# it does not divide the row length of a matrix.
_WIDTH = 127
_ROWS = 1024  # of one chunk
_MAX_ITEMS = 64  # of a list in a sample


def sketch(tensor: torch.Tensor) -> Sketch:
    """Returns a count sketch: each element is added to one of a few sums, with a random sign.

    The sketch is linear in the tensor, and its expected squared norm is that of the tensor.
    """
    values = _flattened(tensor)
    result = numpy.zeros(_WIDTH)
    for number, chunk in enumerate(torch.split(values, _WIDTH * _ROWS)):
        rows = numpy.zeros((-(-len(chunk) // _WIDTH), _WIDTH))
        rows.reshape(-1)[: len(chunk)] = chunk.to("cpu", torch.float64).numpy()
        with numpy.errstate(all="ignore"):
            sums = numpy.einsum("ij,ij->j", rows, _signs()[: len(rows)])
            result += (
                sums * numpy.random.default_rng(number).choice((-1, 1), _WIDTH) if number else sums
            )
    return result


def checksum(value: Any, start: int = 0) -> int:
    """Returns a checksum of the tensors, arrays, numbers and strings in a nested value."""
    if isinstance(value, DividedField):
        value = value.own_rows
    if isinstance(value, torch.Tensor):
        if value.is_nested or value.layout is not torch.strided:
            return start
        try:
            values = _flattened(value).cpu().clone(memory_format=torch.contiguous_format)
            return crc32(values.view(torch.uint8).numpy().data, start)
        except (RuntimeError, TypeError):  # a tensor without storage, as under torch.vmap
            return start
    if isinstance(value, numpy.ndarray | numpy.generic):
        return start if value.dtype.hasobject else crc32(value.tobytes(), start)
    if isinstance(value, int | float | str):
        return crc32(ascii(value).encode(), start)
    if isinstance(value, Mapping):
        value = list(value.values())
    for item in value[:_MAX_ITEMS] if isinstance(value, list | tuple) else ():
        start = checksum(item, start)
    return start


def named_tensors(value: Any, name: str = "") -> Iterator[tuple[str, torch.Tensor]]:
    """Yields the tensors in a nested value, each with its indices and keys, as in ``[0]['x']``."""
    if isinstance(value, torch.Tensor):
        yield name, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from named_tensors(item, f"{name}[{key!r}]")
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value[:_MAX_ITEMS]):
            yield from named_tensors(item, f"{name}[{index}]")


def byte_count(value: Any) -> int:
    """Returns the size of the dense tensors and arrays in a nested value.

    Single numbers do not count, and neither do the fields that ``parallel_loader`` has divided.
    """
    total = 0
    for _, each in flatten(value):
        is_tensor = isinstance(each, torch.Tensor) and each.layout is torch.strided
        if isinstance(each, DividedField):
            continue
        if (is_tensor or isinstance(each, numpy.ndarray)) and each.ndim:
            total += each.numel() * each.element_size() if is_tensor else each.nbytes
    return total


def measure(tensor: torch.Tensor) -> Measurement | None:
    """Returns the tensor's measurement, or None if it is not a dense tensor with values."""
    if type(tensor) is not torch.Tensor or tensor.is_nested or tensor.layout is not torch.strided:
        return None
    try:
        chunks = torch.split(_flattened(tensor), _WIDTH * _ROWS)
        squares = float(sum(each.double().square().sum() for each in chunks))
    except RuntimeError:  # a tensor without storage, as under torch.vmap
        return None
    return Measurement(tuple(tensor.shape), squares)


def _flattened(tensor: torch.Tensor) -> torch.Tensor:
    tensor = tensor.detach()
    if tensor.layout is not torch.strided:
        tensor = tensor.to_dense()
    if tensor.is_quantized:
        tensor = tensor.dequantize()
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor.reshape(-1)


@functools.cache
def _signs() -> Sketch:
    return numpy.random.default_rng(0).choice((-1.0, 1.0), (_ROWS, _WIDTH))
