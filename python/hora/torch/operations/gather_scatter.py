"""Collectives that redistribute rows (slices along dimension 0) between the ranks."""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import overload

import torch
from torch.compiler import is_dynamo_compiling

from hora import _core
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set, rank_in_set
from hora.torch.compression import Compression, Compressor
from hora.torch.operations import race_check
from hora.torch.operations.autograd import Gradient, differentiable, needs_grad
from hora.torch.operations.eager_fallback import eager_fallback
from hora.torch.operations.grouped import (
    grouped_allgather,
    grouped_allgather_async,
    grouped_reducescatter,
    grouped_reducescatter_async,
)
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import GatherResult, run_gathering, start_gathering
from hora.torch.operations.tensors import MOVABLE, check_tensor
from hora.torch.operations.validation import ALLGATHER, ALLTOALL, REDUCESCATTER, Options, op_label

__all__ = [
    "allgather",
    "allgather_async",
    "alltoall",
    "alltoall_async",
    "reducescatter",
    "reducescatter_async",
]

_Splits = torch.Tensor | Sequence[int]
_first = operator.itemgetter(0)
_INTEGERS = (torch.int32, torch.int64, torch.int16, torch.int8, torch.uint8)


@eager_fallback
def allgather(
    tensor: torch.Tensor,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> torch.Tensor:
    """Concatenates the tensors of all ranks along dimension 0, in rank order.

    Dimension 0 may differ between ranks and may be empty; all other dimensions must match. A 0-dim
    tensor is treated as shape ``[1]``. Differentiable: the gradient is this rank's rows of the mean
    of all ranks' gradients. See ``allreduce_`` for ``name``, ``process_set`` and ``priority``.
    """
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.allgather(tensor, name, process_set)
    if needs_grad(tensor):
        return grouped_allgather([tensor], name, process_set, priority=priority)[0]
    options = Options(ALLGATHER, process_set=process_set, priority=priority)
    return run_gathering(name, tensor, options).tensor


def allgather_async(
    tensor: torch.Tensor,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle:
    """Starts ``allgather`` and returns a handle whose result is the detached concatenation."""
    return grouped_allgather_async([tensor], name, process_set, priority=priority).then(_first)


@overload
def alltoall(
    tensor: torch.Tensor,
    splits: None = None,
    name: str | None = None,
    process_set: ProcessSet = ...,
    *,
    priority: int = ...,
) -> torch.Tensor: ...
@overload
def alltoall(
    tensor: torch.Tensor,
    splits: _Splits,
    name: str | None = None,
    process_set: ProcessSet = ...,
    *,
    priority: int = ...,
) -> tuple[torch.Tensor, torch.Tensor]: ...
@eager_fallback
def alltoall(
    tensor: torch.Tensor,
    splits: _Splits | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> torch.Tensor | tuple[torch.Tensor, torch.Tensor]:
    """Sends a block of rows to each rank of the set and returns the received rows, in rank order.

    Differentiable: the gradient of each row is sent back to the rank that the row came from.

    Args:
        tensor: The rows to send. Must have at least one dimension.
        splits: Number of consecutive rows for each rank of the set; may differ between ranks and
            calls. Rows beyond the sum are not sent. By default the rows must divide evenly.
        name: See ``allreduce_``.
        process_set: The ranks that take part.
        priority: See ``allreduce_``.

    Returns:
        The received rows. With ``splits``, a pair of the received rows and the row count from each
        rank (int32, on the device of ``splits``).
    """
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.alltoall(tensor, splits, name, process_set)  # type: ignore[no-any-return]
    sent, options = _prepare_alltoall(tensor, splits, name, process_set, priority)
    if not needs_grad(tensor):
        gathered = run_gathering(name, sent, options)
        return gathered.tensor if splits is None else _with_counts(gathered, splits)
    received_splits = torch.empty(0)

    def forward() -> tuple[list[torch.Tensor], Gradient]:
        nonlocal received_splits
        handle = start_gathering(name, [sent], options, blocking=True)
        grad_name = f"{handle.name}.grad"
        result, received_splits = _with_counts(handle.wait()[0], splits)
        rows = received_splits.tolist()
        shape = tensor.shape

        def gradient(gradients: list[torch.Tensor]) -> list[torch.Tensor]:
            back, _ = alltoall(gradients[0], rows, grad_name, process_set, priority=priority)
            unsent = back.new_zeros((shape[0] - back.shape[0], *shape[1:]))
            return [torch.cat([back, unsent]) if unsent.shape[0] else back]

        return [result], gradient

    (received,) = differentiable(forward, [tensor])
    return received if splits is None else (received, received_splits)


def alltoall_async(
    tensor: torch.Tensor,
    splits: _Splits | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle[tuple[torch.Tensor, torch.Tensor]]:
    """Starts ``alltoall``.

    As in Horovod, the result is always (rows, received splits), detached.
    """
    sent, options = _prepare_alltoall(tensor, splits, name, process_set, priority)
    handle = start_gathering(name, [sent], options)
    return handle.then(lambda gathered: _with_counts(gathered[0], splits))


def _with_counts(result: GatherResult, splits: _Splits | None) -> tuple[torch.Tensor, torch.Tensor]:
    device = splits.device if isinstance(splits, torch.Tensor) else "cpu"
    return result.tensor, torch.tensor(result.rows, dtype=torch.int32, device=device)


def _prepare_alltoall(
    tensor: torch.Tensor,
    splits: _Splits | None,
    name: str | None,
    process_set: ProcessSet,
    priority: int,
) -> tuple[torch.Tensor, Options]:
    """Validates the arguments. Returns the rows to send and the options."""
    if splits is None and _core.can_read(tensor) and tensor.dim() > 0:
        # The engine checks that the rows divide evenly.
        return tensor, Options(ALLTOALL, process_set=process_set, priority=priority)
    label = op_label(ALLTOALL, name)
    check_tensor(tensor, label, MOVABLE)
    if tensor.dim() == 0:
        raise UsageError(f"{label}: a 0-dim tensor has no rows to send")
    _, size = rank_in_set(process_set)
    if splits is None and tensor.shape[0] % size:
        raise UsageError(
            f"{label}: {tensor.shape[0]} rows cannot be split evenly among {size} ranks; "
            "pass splits"
        )
    counts = None if splits is None else _parse_splits(label, splits, tensor.shape[0], size)
    if counts is not None and sum(counts) < tensor.shape[0]:
        tensor = tensor[: sum(counts)]
    return tensor, Options(ALLTOALL, process_set=process_set, splits=counts, priority=priority)


@eager_fallback
def reducescatter(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    name: str | None = None,
    compression: type[Compressor] = Compression.none,
    op: int = ReduceOp.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    *,
    priority: int = 0,
) -> torch.Tensor:
    """Reduces ``tensor`` over the ranks of the set and returns this rank's block of rows.

    Dimension 0 is split in rank order, and the first ``rows % size`` ranks get one extra row. A
    0-dim tensor raises ``UsageError``. The arguments are those of ``allreduce``, except that
    ``Adasum`` and codecs are not supported. Differentiable for ``Sum`` and ``Average``: the
    gradients of all blocks are gathered and, for ``Sum``, multiplied by the size of the set.
    """
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.reducescatter(
            tensor, name, compression, op, process_set, prescale_factor, postscale_factor
        )
    if compression is Compression.none and not needs_grad(tensor):
        options = Options(
            REDUCESCATTER,
            reduce_op=op,
            prescale=prescale_factor,
            postscale=postscale_factor,
            process_set=process_set,
            priority=priority,
        )
        result: torch.Tensor | None = race_check.run(name, tensor, None, options)
        if result is not None:
            return result
    arguments = name, compression, op, process_set, prescale_factor, postscale_factor
    return grouped_reducescatter([tensor], *arguments, priority=priority)[0]


def reducescatter_async(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    name: str | None = None,
    op: int = ReduceOp.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    *,
    priority: int = 0,
) -> Handle:
    """Starts ``reducescatter`` and returns a handle whose result is this rank's detached block."""
    return grouped_reducescatter_async(
        [tensor], name, op, process_set, prescale_factor, postscale_factor, priority=priority
    ).then(_first)


def _parse_splits(label: str, splits: _Splits, rows: int, size: int) -> list[int]:
    try:
        if isinstance(splits, torch.Tensor) and splits.dtype not in _INTEGERS:
            raise TypeError
        values = splits.tolist() if isinstance(splits, torch.Tensor) else splits
        counts = [operator.index(value) for value in values]
    except TypeError:
        raise UsageError(f"{label}: splits must be integers, not {splits!r}") from None
    if len(counts) != size or min(counts) < 0:
        raise UsageError(
            f"{label}: splits must be {size} integers >= 0, one per rank, not {counts}"
        )
    if sum(counts) > rows:
        raise UsageError(f"{label}: splits {counts} add up to more than the {rows} rows")
    return counts
