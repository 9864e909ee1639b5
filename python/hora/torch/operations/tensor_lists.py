"""Operations on lists of tensors, which take few allocations and GPU launches for any length."""

from __future__ import annotations

from collections.abc import Sequence

import torch

_ALIGNMENT_BYTES = 64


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
            torch._foreach_copy_([targets[i] for i in positions], [sources[i] for i in positions])


def multiply_all(tensors: Sequence[torch.Tensor], factor: float) -> None:
    """Multiplies in place. A factor of 0 also clears NaN, which an empty batch can produce."""
    with torch.no_grad():
        for positions in _positions_by_type(tensors):
            if factor == 0:
                torch._foreach_zero_([tensors[i] for i in positions])
            elif factor != 1:
                torch._foreach_mul_([tensors[i] for i in positions], factor)


def divide_all(tensors: Sequence[torch.Tensor], divisor: float) -> None:
    """Divides in place."""
    with torch.no_grad():
        for positions in _positions_by_type(tensors):
            torch._foreach_div_([tensors[i] for i in positions], divisor)


def _positions_by_type(*lists: Sequence[torch.Tensor]) -> list[list[int]]:
    """Groups the positions so that PyTorch can use one kernel for each group."""
    groups: dict[object, list[int]] = {}
    for position, tensors in enumerate(zip(*lists, strict=True)):
        key = tensors[0].device, tensors[0].dtype, tensors[-1].dtype
        groups.setdefault(key, []).append(position)
    return list(groups.values())
