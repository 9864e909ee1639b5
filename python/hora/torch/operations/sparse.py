"""Allreduce of sparse COO tensors, such as the gradients of an embedding.

One grouped allgather exchanges the indices, values and shapes of all ranks. Each rank then sums
the entries with equal indices.
"""

from __future__ import annotations

import torch

from hora.core.ops import ReduceOp
from hora.errors import MismatchError, UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import GatherResult, start_gathering
from hora.torch.operations.validation import ALLGATHER, ALLREDUCE, Options

__all__ = ["is_sparse", "sparse_allreduce_async", "start_sparse", "start_sparse_in_place"]


def sparse_allreduce_async(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    name: str | None = None,
    op: int | None = None,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Starts the reduction of a sparse COO tensor and returns a handle.

    Shape and dtype must match on all ranks; the number of entries may differ. ``op`` is ``Average``
    (the default) or ``Sum``; see ``allreduce_`` for the other arguments. ``synchronize(handle)``
    or, as in Horovod, ``handle()`` returns the result as a coalesced sparse tensor.
    """
    if not is_sparse(tensor):
        raise UsageError("sparse_allreduce_async takes a sparse COO tensor; use allreduce_async")
    options = Options(
        ALLREDUCE,
        reduce_op=op,
        prescale=prescale_factor,
        postscale=postscale_factor,
        process_set=process_set,
    )
    return start_sparse(name, tensor, options, process_set)


def is_sparse(tensor: object) -> bool:
    """Returns whether ``tensor`` is a sparse COO tensor."""
    return isinstance(tensor, torch.Tensor) and tensor.layout is torch.sparse_coo


def start_sparse(
    name: str | None,
    tensor: torch.Tensor,
    options: Options,
    process_set: ProcessSet,
    *,
    checks_indices: bool = True,
) -> Handle:
    """Starts a sparse allreduce whose result is a new, coalesced tensor.

    On a GPU, the host waits in ``coalesce``, which reads the number of distinct indices, and for
    ``checks_indices``, which rejects indices outside the shape.
    """
    label = f"sparse allreduce '{name}'" if name else "sparse allreduce"
    if options.reduce_op not in (ReduceOp.AVERAGE, ReduceOp.SUM):
        op = ReduceOp(options.reduce_op).name.title()
        raise UsageError(f"{label}: op={op} needs a dense tensor; pass tensor.to_dense()")
    tensor = tensor.detach()
    if tensor.is_cuda:  # the engine compares the shape of an empty tensor on the host
        shape = tensor._indices().new_empty(0, *tensor.shape[: tensor.sparse_dim()])
    else:
        shape = torch.tensor([tensor.shape], dtype=torch.int64, device=tensor.device)
    parts = [tensor._indices().t(), _scaled(tensor._values(), options.prescale), shape]

    def reduce(gathered: list[GatherResult]) -> torch.Tensor:
        indices, values, shapes = (part.tensor for part in gathered)
        if len(shapes) and bool((shapes != shapes[0]).any()):
            per_rank = ", ".join(
                f"rank {rank} has {shape}"
                for rank, shape in zip(process_set.ranks, shapes.tolist(), strict=True)
            )
            raise MismatchError(f"{label}: the shapes differ: {per_rank}")
        total = torch.sparse_coo_tensor(
            indices.t(), values, tensor.shape, check_invariants=checks_indices
        ).coalesce()
        summed = total.values()
        if options.reduce_op == ReduceOp.AVERAGE:
            size = len(gathered[0].rows)
            integral = not (summed.is_floating_point() or summed.is_complex())
            summed = torch.div(summed, size, rounding_mode="trunc" if integral else None)
        return torch.sparse_coo_tensor(
            total.indices(),
            _scaled(summed, options.postscale),
            tensor.shape,
            check_invariants=False,
            is_coalesced=True,
        )

    return start_gathering(name, parts, Options(ALLGATHER, process_set=process_set)).then(reduce)


def start_sparse_in_place(
    name: str | None, tensor: torch.Tensor, options: Options, process_set: ProcessSet
) -> Handle:
    """Starts a sparse allreduce whose result is copied into ``tensor`` by ``wait``."""

    def write_back(result: torch.Tensor) -> torch.Tensor:
        with torch.no_grad():
            return tensor.copy_(result)

    return start_sparse(name, tensor, options, process_set).then(write_back)


def _scaled(values: torch.Tensor, factor: float) -> torch.Tensor:
    return values if factor == 1.0 else (values * factor).to(values.dtype)
