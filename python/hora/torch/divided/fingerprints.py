"""Numbers by which the ranks compare values that must be equal.

The fingerprints of equal values differ by less than 1, even if the values have been computed with
the rounding of different processors. They depend on the order of the elements.
"""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy
import torch
from numpy.typing import NDArray

from hora import _core
from hora.torch.parts.containers import is_container, items_of

Fingerprint = float | torch.Tensor  # a tensor only on a GPU, where reading it would wait

TOLERANCE = 1e-4  # relative to a tensor's norm
_TOLERANCE_OF_16_BITS = 1e-2
_BLOCK = 1024  # a large tensor is first reduced to one number for each block of this size
_MIN_BLOCKS = 8  # NumPy would start threads for the product of longer vectors
_LARGEST = 1e15  # its square and sums of it fit in float32
_SMALLEST_NORM = 1e-12
_MAX_DEPTH = 8
_GPU_NAME = re.compile(r"cuda:\d+")

_arrays: list[NDArray[numpy.float64]] = [numpy.empty(0)]  # the longest result of _weights
_tensors: dict[tuple[torch.device, torch.dtype], torch.Tensor] = {}  # its copies


def text_digest(text: str) -> float:
    """Returns the fingerprint of a text, which must be exactly equal."""
    return 2.0 * zlib.crc32(text.encode(errors="replace"))


def fingerprints_of(value: Any) -> list[Fingerprint]:
    """Returns one fingerprint for the numbers on the host, and one for those on a GPU, if any.

    The attributes of objects count too, except for those of modules.
    """
    with torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
        if isinstance(value, torch.Tensor):
            return [_of_tensor(value)]
        found = list(_of_any(value, _MAX_DEPTH))
        on_host = [each for each in found if not isinstance(each, torch.Tensor)]
        on_gpu = [each for each in found if isinstance(each, torch.Tensor)]
        totals: list[Fingerprint] = []
        for group in on_host, on_gpu:
            if group or not totals:
                totals.append(_combined(group))
        return totals


def _combined(fingerprints: Sequence[Any]) -> Fingerprint:
    if len(fingerprints) <= 1:
        return fingerprints[0] if fingerprints else 0.0
    if isinstance(fingerprints[0], torch.Tensor):
        stacked = torch.stack([each.to(fingerprints[0].device) for each in fingerprints])
    else:
        stacked = torch.tensor(fingerprints, dtype=torch.float64, device="cpu")
    total = stacked.dot(_weights_for(stacked, len(stacked))) / math.sqrt(len(stacked))
    return total if total.is_cuda else total.item()


def _of_any(value: Any, depth: int) -> Iterator[Fingerprint]:
    if isinstance(value, torch.Tensor):
        yield _of_tensor(value)
    elif isinstance(value, (numpy.ndarray, numpy.generic, float)):
        array = numpy.asarray(value)
        if array.dtype.kind in "fc":
            yield _of_tensor(torch.from_numpy(array.astype(array.dtype.newbyteorder("="))))
        elif not array.dtype.hasobject:
            yield 2.0 * zlib.crc32(array.tobytes())
    elif isinstance(value, (int, bytes, str)):
        yield text_digest(_GPU_NAME.sub("cuda", repr(value)))  # each rank has its own GPU
    elif isinstance(value, (list, tuple)) and {int}.issuperset(map(type, value)):
        yield text_digest(repr(value))
    elif depth and is_container(value):
        items = items_of(value)
        for _, each in items if isinstance(value, Sequence) else sorted(items, key=_key_text):
            yield from _of_any(each, depth - 1)
    elif depth and not isinstance(value, (torch.nn.Module, type)):
        yield from _of_held_arrays(getattr(value, "__dict__", {}), depth - 1)


def _of_held_arrays(value: Any, depth: int) -> Iterator[Fingerprint]:
    """Omits the other attributes of an object, such as a path or a rank, which may differ."""
    if isinstance(value, (torch.Tensor, numpy.ndarray)):
        yield from _of_any(value, 0)
    elif depth and isinstance(value, dict):
        for each in value.values():
            yield from _of_held_arrays(each, depth - 1)
    elif depth and not callable(value) and _holds_only_data(value):
        yield from _of_held_arrays(vars(value), depth - 1)


def _holds_only_data(value: Any) -> bool:
    """Returns whether the object is a mapping with attributes, as the storage of a graph is."""
    return is_container(value) and hasattr(value, "__dict__")


def _key_text(item: tuple[Any, Any]) -> str:
    return repr(item[0].key)


def _of_tensor(tensor: torch.Tensor) -> Fingerprint:
    if tensor.is_sparse:
        tensor = tensor.detach().coalesce().values()
    is_dense = tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_quantized)
    if not (is_dense and (tensor.is_cpu or tensor.is_cuda) and tensor.numel()):
        return 0.0
    flat = tensor.detach().reshape(-1)
    if flat.is_complex():
        flat = torch.view_as_real(flat.resolve_conj()).reshape(-1)
    if flat.is_cuda:
        return of_rows(_shortened(finite(flat.float()))[None], tolerance_of(tensor))[0]
    if not flat.is_floating_point():
        return 2.0 * _core.checksum([flat.contiguous()])
    result = _on_host(flat, tolerance_of(tensor))
    return result if math.isfinite(result) else _on_host(finite(flat.float()), tolerance_of(tensor))


def _on_host(flat: torch.Tensor, tolerance: float) -> float:
    """Returns the same as ``of_rows``. NumPy's operators have a fraction of the overhead."""
    short = _shortened(flat).numpy()
    squares = float(short.dot(short))
    if not math.isfinite(squares):
        return math.nan
    norm = math.sqrt(squares) + _SMALLEST_NORM
    projection = float(short.dot(_weights(len(short))))
    return (projection / norm + math.log(norm)) / tolerance


def of_rows(rows: torch.Tensor, tolerance: float) -> torch.Tensor:
    """Returns the fingerprint of each row of a finite float64 matrix."""
    norms = torch.linalg.vector_norm(rows, dim=1) + _SMALLEST_NORM
    projections = (rows * _weights_for(rows, rows.shape[1])).sum(1)
    result: torch.Tensor = (projections / norms + norms.log()) / tolerance
    return result


def finite(tensor: torch.Tensor) -> torch.Tensor:
    """Replaces NaN, infinities and the huge numbers of masks, which would hide all others."""
    return torch.where(tensor.abs() < _LARGEST, tensor, tensor.clamp(-math.e, math.e)).nan_to_num_()


def tolerance_of(tensor: torch.Tensor) -> float:
    """Returns by how much the ranks' values may differ, relative to their norm."""
    is_short = tensor.is_floating_point() and tensor.element_size() <= 2
    return _TOLERANCE_OF_16_BITS if is_short else TOLERANCE


def _shortened(flat: torch.Tensor) -> torch.Tensor:
    """Returns a short float64 vector with a similar norm, after one pass over the elements."""
    blocks = flat.numel() // _BLOCK
    if blocks < _MIN_BLOCKS:
        return flat.double()
    flat = flat if flat.element_size() >= 4 else flat.float()
    end = blocks * _BLOCK
    sums = flat[:end].view(blocks, _BLOCK).mv(_weights_for(flat, 2 * _BLOCK)[_BLOCK:])
    return _shortened(torch.cat([sums, flat[end:]]) if end < flat.numel() else sums)


def _weights(count: int) -> NDArray[numpy.float64]:
    """Returns the first numbers of a fixed random sequence, with magnitudes from 0.5 to 1.5."""
    if len(_arrays[0]) < count:
        length = max(2 * count, _MIN_BLOCKS * _BLOCK)
        uniform = numpy.random.Generator(numpy.random.PCG64(0)).uniform(-1, 1, length)
        _arrays[0] = uniform + numpy.copysign(0.5, uniform)
    return _arrays[0][:count]


def _weights_for(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Returns ``_weights`` with the dtype and the device of ``tensor``."""
    key = tensor.device, tensor.dtype
    if key not in _tensors or len(_tensors[key]) < count:
        weights = torch.from_numpy(_weights(2 * count)).to(tensor.dtype)
        if tensor.is_cuda:
            weights = weights.pin_memory().to(tensor.device, non_blocking=True)
        _tensors[key] = weights
    return _tensors[key][:count]
