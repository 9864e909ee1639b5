"""Symmetric memory: tensors that all ranks of a process set map, and reduce without a copy.

As in NVSHMEM and ``torch.distributed._symmetric_memory``, all ranks allocate the memory together
and with the same layout.

    weights = hvd.symmetric_empty(1024, 1024)
    weights.copy_(gradient)
    hvd.allreduce_(weights)  # reduces directly in the ranks' memory

An in-place allreduce of such a tensor, or of a view of it, reads and writes the memory once. All
other operations treat it as ordinary memory.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Sequence

import torch
from torch.utils.dlpack import from_dlpack

from hora import _core
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set

__all__ = ["symmetric_empty"]


def symmetric_empty(
    *size: int | Sequence[int],
    dtype: torch.dtype | None = None,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor:
    """Allocates a zero-filled, contiguous CPU tensor in memory that all ranks of the set map.

    Every rank of the set must call this with the same size and dtype, in the same order as its
    other allocations; the call blocks until all have. Each rank gets its own elements.
    ``allreduce_`` and its grouped and asynchronous forms avoid a copy if all ranks pass the same
    region of such a tensor of the same set. There is no GPU variant: CUDA tensors are reduced as
    they are.

    The memory is freed when the last rank has released its tensor and all views. After
    ``shutdown()``, and in a forked child (which shares it with the parent), the tensor remains
    usable as ordinary memory. With one rank or several hosts it is always ordinary memory.

    Args:
        *size: The shape, as for ``torch.empty``.
        dtype: Defaults to ``torch.get_default_dtype()``.
        process_set: The ranks that map the memory.

    Raises:
        MismatchError: Sizes or dtypes differ. Raised on every rank.
        ResourceError: A rank is out of memory. Raised on every rank; the job can continue.
        UsageError: This rank is not in ``process_set``.
    """
    shape = _shape_of(size)
    dtype = torch.get_default_dtype() if dtype is None else dtype
    _, set_size = rank_in_set(process_set)
    set_id = process_set.process_set_id
    if set_size == 1 or set_id is None:
        return torch.zeros(shape, dtype=dtype, device="cpu")
    nbytes = math.prod(shape) * dtype.itemsize
    description = f"{str(dtype).removeprefix('torch.')} {list(shape)}"
    memory = _core.symmetric_memory(set_id, nbytes, description)
    if memory is None:
        return torch.empty(shape, dtype=dtype, device="cpu")
    # set_() instead of view(): the result must be a base tensor, like that of torch.empty().
    result = torch.empty(0, dtype=dtype, device="cpu").set_(from_dlpack(memory).untyped_storage())
    return result.resize_(shape)  # the storage has this size, so nothing is copied


def _shape_of(size: tuple[int | Sequence[int], ...]) -> tuple[int, ...]:
    dims = size[0] if len(size) == 1 and isinstance(size[0], Sequence) else size
    try:
        shape = tuple(operator.index(dim) for dim in dims)  # type: ignore[arg-type]
    except TypeError:
        raise UsageError(f"symmetric_empty: size must consist of integers, got {size}") from None
    if any(dim < 0 for dim in shape):
        raise UsageError(f"symmetric_empty: size must not be negative, got {list(shape)}")
    return shape
