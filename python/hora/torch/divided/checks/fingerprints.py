"""Numbers by which the ranks compare values that must be equal.

The fingerprints of equal values differ by less than 1, even if the values have been computed with
the rounding of different processors. They depend on the order of the elements.
"""

from __future__ import annotations

import functools
import math
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy
import torch
from numpy.typing import NDArray

from hora import _core
from hora.torch.parts.containers import is_container, items_of
from hora.torch.parts.divided_field import DividedField

Fingerprint = float | torch.Tensor  # a tensor only on a GPU, where reading it would wait

TOLERANCE = 1e-4  # relative to a tensor's norm
_TOLERANCE_OF_16_BITS = 1e-2
_BLOCK = 1024  # a large tensor is first reduced to one number for each block of this size
_LONGEST = 8 * _BLOCK - 1  # NumPy would start threads for the product of longer vectors
_LARGEST = 1e15  # its square and sums of it fit in float32
_SMALLEST_NORM = 1e-12
_MAX_DEPTH = 8
# The most elements that are converted at once. A GPU gets more, to launch fewer kernels.
_CHUNK = 2**19
_GPU_CHUNK = 2**22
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
    if isinstance(value, DividedField):
        value = value.history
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
        if not (array := numpy.asarray(value)).dtype.hasobject:
            yield _of_array(array)
    elif isinstance(value, bytes):
        yield 2.0 * zlib.crc32(value)
    elif isinstance(value, (int, str)):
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


def _of_array(array: NDArray[Any]) -> float:
    chunks = _chunks(array, max(1, _CHUNK * 8 // max(array.itemsize, 8)))
    if array.dtype.kind not in "fc" or not array.size:
        return _of_checksums([zlib.crc32(each.tobytes()) for each in chunks])
    # PyTorch needs the native byte order, and lacks the long double.
    itemsize = min(array.itemsize, 8 if array.dtype.kind == "f" else 16)
    tensors = (torch.from_numpy(each.astype(f"={array.dtype.kind}{itemsize}")) for each in chunks)
    return _on_host(tensors, _TOLERANCE_OF_16_BITS if itemsize == 2 else TOLERANCE)


def _of_tensor(tensor: torch.Tensor) -> Fingerprint:
    if not (tensor.is_cpu or tensor.is_cuda):
        return 0.0
    tensor = tensor.detach() if tensor.requires_grad else tensor
    if tensor.layout is not torch.strided or tensor.is_nested:
        return _combined([_of_tensor(each) for each in _components(tensor) if each.numel()])
    if tensor.is_quantized and tensor.qscheme() != torch.per_tensor_affine:
        tensor = tensor.int_repr()  # its chunks would need their own scales
    if not tensor.numel():
        return 0.0
    if tensor.is_cpu and tensor.is_floating_point() and tensor.numel() <= _CHUNK:  # the usual case
        is_short = tensor.numel() <= _LONGEST and tensor.dtype is torch.float32
        short = tensor.contiguous() if is_short else _shortened(tensor.reshape(-1))
        if (result := _of_vector(short, tolerance_of(tensor))) is not None:
            return result
    return _of_chunks(tensor)


def _of_chunks(tensor: torch.Tensor) -> Fingerprint:
    limit = _GPU_CHUNK if tensor.is_cuda else _CHUNK
    chunks = _chunks(tensor, limit // 4 if tensor.is_complex() else limit)  # it takes more copies
    if tensor.is_quantized:
        chunks = (each.dequantize() for each in chunks)
    if tensor.is_cuda:
        shorts = [_shortened(finite(_flat(each).float())) for each in chunks]
        short = shorts[0] if len(shorts) == 1 else _shortened(torch.cat(shorts))
        return of_rows(short[None], tolerance_of(tensor))[0]
    if tensor.is_floating_point() or tensor.is_complex() or tensor.is_quantized:
        return _on_host(chunks, tolerance_of(tensor))
    return _of_checksums([_core.checksum([each.contiguous()]) for each in chunks])


def _components(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    """Returns the strided tensors in which a sparse, nested or MKL-DNN tensor stores its data."""
    if tensor.is_nested:
        return tensor.unbind() if tensor.layout is torch.strided else [tensor.values()]
    if tensor.is_mkldnn:
        return [tensor.to_dense()]
    if tensor.is_sparse:
        tensor = tensor.coalesce()
        return tensor.values(), tensor.indices()
    if tensor.layout in (torch.sparse_csr, torch.sparse_bsr):
        return tensor.values(), tensor.crow_indices(), tensor.col_indices()
    return tensor.values(), tensor.ccol_indices(), tensor.row_indices()


def _chunks(array: Any, limit: int) -> Iterator[Any]:
    """Yields views with at most ``limit`` elements, which do not depend on the strides."""
    size = math.prod(array.shape)
    if size <= limit:
        yield array
    elif rows := limit // (size // len(array)):
        yield from (array[first : first + rows] for first in range(0, len(array), rows))
    else:
        for index in range(len(array)):
            yield from _chunks(array[index], limit)


def _flat(chunk: torch.Tensor) -> torch.Tensor:
    return (torch.view_as_real(chunk.resolve_conj()) if chunk.is_complex() else chunk).reshape(-1)


def _of_checksums(checksums: Sequence[int]) -> float:
    return 2.0 * checksums[0] if len(checksums) == 1 else text_digest(repr(checksums))


def _on_host(chunks: Iterable[torch.Tensor], tolerance: float) -> float:
    """Returns the same as ``of_rows``, with a fraction of the overhead."""
    shorts = bytearray()  # a list of small tensors would fragment the memory of the large ones
    for flat in map(_flat, chunks):
        # numpy() forbids a later resize, so it must not get the script's own memory.
        array = _shortened(flat.resolve_neg()).clone().numpy()
        if not math.isfinite(numpy.vdot(array, array)):
            array = _shortened(finite(flat.float())).numpy()
        shorts += array.tobytes()
    return _of_vector(_shortened(torch.frombuffer(shorts, dtype=torch.float64)), tolerance) or 0.0


def _of_vector(
    tensor: torch.Tensor, tolerance: float, start: int = 0, step: int = 1
) -> float | None:
    """Returns None unless the selected elements are few and finite, and need no conversion."""
    products = _core.project(tensor, start, step, _host_weights())
    if products is None or not math.isfinite(products[0]):
        return None
    norm = math.sqrt(products[0]) + _SMALLEST_NORM
    return (products[1] / norm + math.log(norm)) / tolerance


def of_selection(tensor: torch.Tensor, selection: slice) -> float:
    """Returns the fingerprint of ``select_elements`` for a few elements of a CPU tensor."""
    tolerance = tolerance_of(tensor)
    if (result := _of_vector(tensor, tolerance, selection.start, selection.step)) is not None:
        return result
    return _on_host([select_elements(tensor, selection).double()], tolerance)


def select_elements(tensor: torch.Tensor, selection: slice) -> torch.Tensor:
    """Returns a slice of the flattened tensor as real numbers, without a copy of the others."""
    values = tensor.detach()
    if tensor.is_contiguous():
        elements = values.view(-1)[selection]
    else:
        indices = torch.arange(*selection.indices(tensor.numel()), device=tensor.device)
        elements = values.take(indices)
    return elements.abs() if elements.is_complex() else elements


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
    if flat.numel() <= _LONGEST:
        return flat.double()
    blocks = flat.numel() // _BLOCK
    flat = flat if flat.element_size() >= 4 else flat.float()
    end = blocks * _BLOCK
    sums = flat[:end].view(blocks, _BLOCK).mv(_weights_for(flat, 2 * _BLOCK)[_BLOCK:])
    return _shortened(torch.cat([sums, flat[end:]]) if end < flat.numel() else sums)


def _weights(count: int) -> NDArray[numpy.float64]:
    """Returns the first numbers of a fixed random sequence, with magnitudes from 0.5 to 1.5."""
    if len(_arrays[0]) < count:
        length = max(2 * count, _LONGEST)
        uniform = numpy.random.Generator(numpy.random.PCG64(0)).uniform(-1, 1, length)
        _arrays[0] = uniform + numpy.copysign(0.5, uniform)
    return _arrays[0][:count]


@functools.cache
def _host_weights() -> torch.Tensor:
    return torch.from_numpy(_weights(_LONGEST))


def _weights_for(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Returns ``_weights`` with the dtype and the device of ``tensor``."""
    key = tensor.device, tensor.dtype
    if key not in _tensors or len(_tensors[key]) < count:
        weights = torch.from_numpy(_weights(2 * count)).to(tensor.dtype)
        if tensor.is_cuda:
            weights = weights.pin_memory().to(tensor.device, non_blocking=True)
        _tensors[key] = weights
    return _tensors[key][:count]
