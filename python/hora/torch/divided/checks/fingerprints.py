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
from itertools import groupby
from typing import Any, NamedTuple

import numpy
import torch
from numpy.typing import NDArray
from torch.nn.utils.rnn import pad_sequence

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
_SAMPLE_ELEMENTS = 4096  # of an array
_SAMPLE_ITEMS = 4  # of a list
_PROJECTIONS = 4
SKETCH_LENGTH = _PROJECTIONS + 1
_PACKED_DTYPE = getattr(torch, "float4_e2m1fn_x2", None)  # PyTorch cannot convert it
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size
_GPU_NAME = re.compile(r"cuda:\d+")

_arrays: list[NDArray[numpy.float64]] = [numpy.empty(0)]  # the longest result of _weights
_tensors: dict[tuple[torch.device, torch.dtype], torch.Tensor] = {}  # its copies


class GpuSample(NamedTuple):
    """A copy of some elements on a GPU. ``gpu_vector`` fingerprints all of a call's at once."""

    elements: torch.Tensor  # a vector of float64
    tolerance: float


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
        found = list(_of_any(value, _MAX_DEPTH, None))
        on_host = [each for each in found if not isinstance(each, torch.Tensor)]
        on_gpu = [each for each in found if isinstance(each, torch.Tensor)]
        return [_combined(on_host), *([_combined(on_gpu)] if on_gpu else [])]


def sample_fingerprints(value: Any, number: int) -> Sequence[float | GpuSample]:
    """Like ``fingerprints_of``, for a bounded sample. Consecutive numbers select all in turn.

    The sample omits sparse, nested and quantized tensors.
    """
    if isinstance(value, DividedField):
        value = value.history
    with torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
        if isinstance(value, torch.Tensor):
            return [_of_sample(value, number)]
        found = list(_of_any(value, _MAX_DEPTH, number))
        on_host = float(_combined([each for each in found if not isinstance(each, GpuSample)]))
        if not (samples := [each for each in found if isinstance(each, GpuSample)]):
            return [on_host]
        elements = torch.cat([each.elements.to(samples[0].elements.device) for each in samples])
        return [on_host, GpuSample(elements, max(each.tolerance for each in samples))]


def gpu_vector(values: Sequence[torch.Tensor | GpuSample], gpu: torch.device) -> torch.Tensor:
    """Concatenates tensors and, for each sample, its fingerprint times its tolerance."""
    parts = []
    with torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
        for is_sample, group in groupby(values, lambda each: isinstance(each, GpuSample)):
            items: list[Any] = list(group)
            if is_sample:
                rows = pad_sequence([each.elements.to(gpu) for each in items], batch_first=True)
                parts.append(_of_rows(_finite(rows)))
            else:
                parts += (each.to(gpu, torch.float64).view(-1) for each in items)
        if len(parts) == 1:
            return parts[0]
        return torch.cat(parts) if parts else torch.empty(0, dtype=torch.float64, device=gpu)


def sketch_of(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns ``SKETCH_LENGTH`` numbers for dense tensors on one device.

    The distance of two sketches estimates that of the tensors, relative to their norm. It is not
    finite if an element is not.
    """
    with torch._C._DisableAutocast(), torch._C.DisableTorchFunction():
        limit = _GPU_CHUNK if tensors[0].is_cuda else _CHUNK
        chunks = (chunk for each in tensors for chunk in _chunks(each.detach(), limit))
        short = _shortened(torch.cat([_shortened(_flat(each)) for each in chunks]))
        weights = _weights_for(short, _PROJECTIONS * len(short)).view(_PROJECTIONS, -1)
        norm = torch.linalg.vector_norm(short, 2, 0, keepdim=True) + _SMALLEST_NORM
        return torch.cat([(weights * short).sum(1) / (norm * math.sqrt(_PROJECTIONS)), norm.log()])


def weighted_sum(stacked: torch.Tensor) -> torch.Tensor:
    """Combines fingerprints or sketches along the first dimension, and keeps their scale."""
    return (stacked.movedim(0, -1) * _weights_for(stacked, len(stacked))).sum(-1) / math.sqrt(
        len(stacked)
    )


def as_numbers(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor, or its bytes if each holds several numbers."""
    return tensor.view(torch.uint8) if tensor.dtype is _PACKED_DTYPE else tensor


def _combined(fingerprints: Sequence[Any]) -> Fingerprint:
    if len(fingerprints) <= 1:
        first: Fingerprint = fingerprints[0] if fingerprints else 0.0
        return first
    if isinstance(fingerprints[0], torch.Tensor):
        return weighted_sum(torch.stack([x.to(fingerprints[0].device) for x in fingerprints]))
    return weighted_sum(torch.tensor(fingerprints, dtype=torch.float64, device="cpu")).item()


def _of_any(value: Any, depth: int, number: int | None) -> Iterator[Fingerprint | GpuSample]:
    """Reads the sample that ``number`` selects, or the whole value if that is None."""
    if isinstance(value, torch.Tensor):
        yield _of_tensor(value) if number is None else _of_sample(value, number)
    elif isinstance(value, (numpy.ndarray, numpy.generic, float)):
        if not (array := numpy.asarray(value)).dtype.hasobject:
            if number is not None and array.size > _SAMPLE_ELEMENTS:
                array = array.flat[_every_nth(array.size, _SAMPLE_ELEMENTS, number)]
            yield _of_array(array)
    elif isinstance(value, bytes):
        yield 2.0 * zlib.crc32(value)
    elif isinstance(value, (int, str)):
        yield text_digest(_GPU_NAME.sub("cuda", repr(value)))  # each rank has its own GPU
    elif isinstance(value, (list, tuple)) and {int}.issuperset(
        map(type, integers := _some_items(value, _SAMPLE_ELEMENTS, number))
    ):
        yield text_digest(repr(integers))
    elif depth and is_container(value):
        if isinstance(value, (list, tuple)):
            value = _some_items(value, _SAMPLE_ITEMS, number)
        items = items_of(value)
        for _, each in items if isinstance(value, Sequence) else sorted(items, key=_key_text):
            yield from _of_any(each, depth - 1, number)
    elif depth and not isinstance(value, (torch.nn.Module, type)):
        yield from _of_held_arrays(getattr(value, "__dict__", {}), depth - 1, number)


def _of_held_arrays(
    value: Any, depth: int, number: int | None
) -> Iterator[Fingerprint | GpuSample]:
    """Omits the other attributes of an object, such as a path or a rank, which may differ."""
    if isinstance(value, (torch.Tensor, numpy.ndarray)):
        yield from _of_any(value, 0, number)
    elif depth and isinstance(value, dict):
        for each in value.values():
            yield from _of_held_arrays(each, depth - 1, number)
    elif depth and not callable(value) and _holds_only_data(value):
        yield from _of_held_arrays(vars(value), depth - 1, number)


def _some_items(items: Sequence[Any], count: int, number: int | None) -> Sequence[Any]:
    if number is None or len(items) <= count:
        return items
    return items[_every_nth(len(items), count, number)]


def _every_nth(length: int, count: int, number: int) -> slice:
    """Selects at most ``count`` of ``length`` items. Consecutive numbers select all in turn."""
    stride = -(-length // count) | 1
    # The second term shifts each round, because a step may have a multiple of ``stride`` calls.
    return slice((number + number // stride) % stride, None, stride)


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
    tensor = as_numbers(tensor.detach() if tensor.requires_grad else tensor)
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
        shorts = [_shortened(_finite(_flat(each).float())) for each in chunks]
        short = shorts[0] if len(shorts) == 1 else _shortened(torch.cat(shorts))
        return _of_rows(short[None])[0] / tolerance_of(tensor)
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
    """Returns the same as ``_of_rows`` divided by the tolerance, with less overhead."""
    shorts = bytearray()  # a list of small tensors would fragment the memory of the large ones
    for flat in map(_flat, chunks):
        # numpy() forbids a later resize, so it must not get the script's own memory.
        array = _shortened(flat.resolve_neg()).clone().numpy()
        if not math.isfinite(numpy.vdot(array, array)):
            array = _shortened(_finite(flat.float())).numpy()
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


def _of_sample(tensor: torch.Tensor, number: int) -> float | GpuSample:
    is_dense = tensor.layout is torch.strided and not (tensor.is_nested or tensor.is_quantized)
    if not (is_dense and (tensor.is_cpu or tensor.is_cuda) and tensor.numel()):
        return 0.0
    tensor = as_numbers(tensor.detach() if tensor.requires_grad else tensor)
    tolerance = tolerance_of(tensor)
    selection = _every_nth(tensor.numel(), _SAMPLE_ELEMENTS, number)
    if tensor.is_cuda:
        return GpuSample(_select(tensor, selection).to(torch.float64, copy=True), tolerance)
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return _of_checksums([_core.checksum([_select(tensor, selection).contiguous()])])
    if (result := _of_vector(tensor, tolerance, selection.start, selection.step)) is not None:
        return result
    elements = _select(tensor, selection).to(torch.float64, copy=True)
    result = _of_vector(elements, tolerance)
    return _on_host([elements], tolerance) if result is None else result


def _select(tensor: torch.Tensor, selection: slice) -> torch.Tensor:
    """Returns a slice of the flattened tensor as real numbers, without a copy of the others."""
    if selection.step == 1:
        elements = tensor.reshape(-1)
    elif tensor.is_contiguous():
        elements = tensor.view(-1)[selection]
    else:
        indices = torch.arange(*selection.indices(tensor.numel()), device=tensor.device)
        if tensor.is_conj() or tensor.is_neg() or tensor.itemsize not in _INTEGERS:
            elements = tensor.take(indices)
        else:  # take lacks float8 and the wide unsigned integers
            elements = tensor.view(_INTEGERS[tensor.itemsize]).take(indices).view(tensor.dtype)
    return elements.abs() if elements.is_complex() else elements


def _of_rows(rows: torch.Tensor) -> torch.Tensor:
    """Returns the fingerprint of each row of a finite float64 matrix, for a tolerance of 1."""
    norms = torch.linalg.vector_norm(rows, dim=1).add_(_SMALLEST_NORM)
    projections = rows.mv(_weights_for(rows, rows.shape[1]))
    result: torch.Tensor = norms.log().addcdiv_(projections, norms)
    return result


def _finite(tensor: torch.Tensor) -> torch.Tensor:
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
