"""Operations on lists of tensors, which take few allocations and GPU launches for any length."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import compress, count
from operator import attrgetter
from typing import Any

import torch

_ALIGNMENT_BYTES = 64
_device_and_dtype = attrgetter("device", "dtype")


def clone_all(
    tensors: Sequence[torch.Tensor], dtype: torch.dtype | None = None
) -> list[torch.Tensor]:
    """Returns copies of dense tensors, with the same memory layouts and optionally another dtype.

    The copies of each dtype and device share one allocation.
    """
    clones = list(tensors)
    for positions in _positions_by_type(tensors):
        first = tensors[positions[0]]
        clone_dtype = dtype or first.dtype
        unit = _ALIGNMENT_BYTES // clone_dtype.itemsize
        sizes = [-(-tensors[position].numel() // unit) * unit for position in positions]
        memory = first.new_empty(sum(sizes), dtype=clone_dtype)
        offset = 0
        for position, size in zip(positions, sizes, strict=True):
            layout = torch.empty_like(tensors[position], device="meta")
            clones[position] = memory.as_strided(layout.shape, layout.stride(), offset)
            offset += size
    copy_all(clones, tensors)
    return clones


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copies each source into its target, and converts the dtype."""
    with torch.no_grad():
        for positions in _positions_by_type(targets, sources):
            torch._foreach_copy_(_at(targets, positions), _at(sources, positions))


def multiply_all(tensors: Sequence[torch.Tensor], factor: float) -> None:
    """Multiplies in place. A factor of 0 also clears NaN, which an empty batch can produce."""
    with torch.no_grad():
        for positions in _positions_by_type(tensors):
            if factor == 0:
                torch._foreach_zero_(_stored_values(_at(tensors, positions)))
            elif factor != 1:
                torch._foreach_mul_(_stored_values(_at(tensors, positions)), factor)


def divide_all(tensors: Sequence[torch.Tensor], divisor: float) -> None:
    """Divides in place."""
    with torch.no_grad():
        for positions in _positions_by_type(tensors):
            torch._foreach_div_(_stored_values(_at(tensors, positions)), divisor)


def to_host_all(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns dense tensors on the CPU, without a copy if they are there. Waits for a GPU once."""
    copies = []
    devices = set()
    for tensor in tensors:
        copies.append(tensor.to("cpu", non_blocking=tensor.is_cuda))
        if tensor.is_cuda:
            devices.add(tensor.device)
    for device in devices:
        torch.cuda.current_stream(device).synchronize()
    return copies


def read_all(tensors: Sequence[torch.Tensor]) -> list[Any]:
    """Returns the values of small tensors of one shape. Waits for a GPU once."""
    groups = _positions_by_type(tensors)
    stacks = [torch.stack(_at(tensors, positions)) for positions in groups]
    copies = to_host_all(stacks)
    values: dict[int, Any] = {}
    for positions, copy in zip(groups, copies, strict=True):
        values.update(zip(positions, copy.tolist(), strict=True))
    return [values[position] for position in range(len(tensors))]


def are_zero(tensors: Sequence[torch.Tensor]) -> list[bool]:
    """Returns whether each dense tensor has only zeros. Waits for a GPU once."""
    norms = list(tensors)
    with torch.no_grad():
        for positions in _positions_by_type(tensors):
            # Unlike a sum of squares, the 1-norm cannot underflow.
            results = torch._foreach_norm(_at(tensors, positions), 1)
            for position, norm in zip(positions, results, strict=True):
                norms[position] = norm
    return [norm == 0 for norm in read_all(norms)]


def _positions_by_type(*lists: Sequence[torch.Tensor]) -> list[list[int]]:
    """Groups the positions so that PyTorch can use one kernel for each group."""
    keys = list(zip(*(map(_device_and_dtype, each) for each in lists), strict=True))
    return [list(compress(count(), map(key.__eq__, keys))) for key in dict.fromkeys(keys)]


def _at(tensors: Sequence[torch.Tensor], positions: list[int]) -> list[torch.Tensor]:
    return list(map(tensors.__getitem__, positions))


def _stored_values(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Undoes lazy conjugations, which PyTorch's in-place functions on lists reject.

    Scaling by a real number has the same effect on the tensors, which have one dtype.
    """
    if not tensors[0].is_complex():
        return tensors
    return [each.conj() if each.is_conj() else each for each in tensors]
