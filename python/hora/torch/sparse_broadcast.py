"""Broadcast of a model's sparse tensor, whose number of elements may differ between the ranks."""

from __future__ import annotations

from typing import Any

import torch

from hora import runtime
from hora._internal.message_text import ranks_text
from hora.errors import MismatchError
from hora.process_sets import ProcessSet
from hora.torch.objects import allgather_object, broadcast_plain
from hora.torch.operations.broadcasts import broadcast_async_
from hora.torch.operations.handle import wait_all
from hora.torch.operations.tensors import dense
from hora.torch.optimizer.replica_check import allreduce_max

_BY_ROW = (torch.sparse_csr, torch.sparse_bsr)
_BY_COLUMN = (torch.sparse_csc, torch.sparse_bsc)
SPARSE_LAYOUTS = (torch.sparse_coo, *_BY_ROW, *_BY_COLUMN)


def broadcast_sparse_(
    tensor: torch.Tensor, root_rank: int, name: str, process_set: ProcessSet
) -> None:
    """Gives the tensor the indices and values of the root's, without making it dense. Blocks.

    The tensor may get new memory, which its aliases, such as an entry of a ``state_dict``, do not
    share. Raises ``MismatchError`` on all ranks if the layouts, dtypes or shapes differ.
    """
    parts = _parts_of(tensor.detach())
    kind = f"layout {tensor.layout}, dtype {tensor.dtype} and shape {tuple(tensor.shape)}"

    def describe() -> Any:
        specs = [(part.shape, str(part.dtype).removeprefix("torch.")) for part in parts]
        return kind, specs, tensor.is_sparse and tensor.is_coalesced()

    root_kind, specs, is_coalesced = broadcast_plain(describe, root_rank, name, name, process_set)
    if allreduce_max([kind != root_kind], process_set, f"{name}.differs") != [0]:
        kinds = allgather_object(kind, f"{name}.kinds", process_set, allow_pickle=False)
        other = next(each for each in kinds if each != root_kind)
        ranks = [rank for rank, each in zip(process_set.ranks, kinds, strict=True) if each == other]
        raise MismatchError(
            f"{name}: the tensor has {root_kind} on rank {root_rank}, but {other} on "
            f"{ranks_text(ranks)}. Build the same model on all ranks. Store a tensor that belongs "
            "to one rank as a plain attribute instead of a buffer"
        )
    is_root = runtime.rank() == root_rank
    parts = [
        dense(part) if is_root else part.new_empty(shape, dtype=getattr(torch, dtype))
        for part, (shape, dtype) in zip(parts, specs, strict=True)
    ]
    named = ((f"{name}.{index}", part) for index, part in enumerate(parts))
    wait_all([broadcast_async_(part, root_rank, key, process_set) for key, part in named])
    if not is_root:
        _assign(tensor, parts, is_coalesced=is_coalesced)


def _parts_of(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Returns the index tensors and the values."""
    if tensor.layout in _BY_ROW:
        return [tensor.crow_indices(), tensor.col_indices(), tensor.values()]
    if tensor.layout in _BY_COLUMN:
        return [tensor.ccol_indices(), tensor.row_indices(), tensor.values()]
    return [tensor._indices(), tensor._values()]


def _assign(tensor: torch.Tensor, parts: list[torch.Tensor], *, is_coalesced: bool) -> None:
    *indices, values = parts
    options: dict[str, Any] = {"device": tensor.device, "check_invariants": False}
    if tensor.is_sparse:
        options["is_coalesced"] = is_coalesced
        tensor.data = torch.sparse_coo_tensor(indices[0], values, tensor.shape, **options)
    else:
        options |= {"size": tensor.shape, "layout": tensor.layout}
        received = torch.sparse_compressed_tensor(indices[0], indices[1], values, **options)
        with torch.no_grad():  # PyTorch ignores an assignment to .data in these layouts
            tensor.resize_as_sparse_(received).copy_(received)
