"""The forms of the ``hora.torch`` collectives that ``torch.compile`` traces into a graph.

The arguments match those of the eager functions. If hora was installed without its PyTorch
operators (``hora check`` reports this), the eager function runs after a graph break instead, and
``fullgraph=True`` fails with the reason.

A graph needs its shapes in advance. Every rank must pass the same number of rows to ``allgather``,
or the graph raises ``RuntimeError`` when it runs. ``alltoall`` with splits has a data-dependent
shape and needs ``torch._dynamo.config.capture_dynamic_output_shape_ops = True``. A graph is valid
only for the process set and number of ranks that it was compiled for. All ranks must run the same
graph: its unnamed operations match in graph order, independently of eager ones. Engine errors are
raised as ``RuntimeError`` with the engine's message.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch

from hora import _core
from hora.codecs import Codec
from hora.core.ops import ReduceOp, choose_op
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.compression import Compression, Compressor, run_compressed
from hora.torch.operations.custom_ops import unavailable_reason
from hora.torch.operations.eager_fallback import EAGER_OPERATIONS

__all__ = [
    "allgather",
    "allreduce",
    "alltoall",
    "available",
    "broadcast",
    "grouped_allreduce",
    "reducescatter",
]

_Function = TypeVar("_Function", bound=Callable[..., Any])
# Marks a function whose result is fixed for the lifetime of a group as a graph constant.
_constant: Callable[[_Function], _Function] = torch.compiler.assume_constant_result

available = unavailable_reason is None  # whether the functions below can be traced


def allreduce(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] | Codec = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor:
    """Traces ``hora.torch.allreduce``."""
    payload, context = compression.compress(tensor)
    reduction = _reduction(name, choose_op(op, average), prescale_factor, postscale_factor)
    reduced = torch.ops.hora.allreduce(payload, *reduction, _id_of(process_set))
    result: torch.Tensor = compression.decompress(reduced, context)
    return result


def grouped_allreduce(  # noqa: PLR0917 - Horovod's signature
    tensors: Sequence[torch.Tensor],
    average: bool | None = None,
    name: str | None = None,
    compression: type[Compressor] | Codec = Compression.none,
    op: int | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[torch.Tensor]:
    """Traces ``hora.torch.grouped_allreduce``."""
    reduction = _reduction(name, choose_op(op, average), prescale_factor, postscale_factor)
    operator = torch.ops.hora.grouped_allreduce
    set_id = _id_of(process_set)
    return run_compressed(compression, tensors, lambda group: operator(group, *reduction, set_id))


def broadcast(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor:
    """Traces ``hora.torch.broadcast``."""
    result: torch.Tensor = torch.ops.hora.broadcast(
        tensor, root_rank, name or "", _id_of(process_set)
    )
    return result


def allgather(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> torch.Tensor:
    """Traces ``hora.torch.allgather``. All ranks must pass the same number of rows."""
    if tensor.dim() == 0:
        tensor = tensor.reshape(1)
    set_id = _id_of(process_set)
    size = _size_of(set_id)
    result: torch.Tensor = torch.ops.hora.allgather(
        tensor, tensor.shape[0] * size, size, name or "", set_id
    )
    return result


def reducescatter(  # noqa: PLR0917 - Horovod's signature
    tensor: torch.Tensor,
    name: str | None = None,
    compression: type[Compressor] | Codec = Compression.none,
    op: int = ReduceOp.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> torch.Tensor:
    """Traces ``hora.torch.reducescatter``."""
    set_id = _id_of(process_set)
    size = _size_of(set_id)
    payload, context = compression.compress(tensor)
    # The first (rows modulo size) ranks get one extra row.
    rows = (payload.shape[0] + size - 1 - _rank_in(set_id)) // size
    reduction = _reduction(name, choose_op(op, None), prescale_factor, postscale_factor)
    block = torch.ops.hora.reducescatter(payload, rows, size, *reduction, set_id)
    result: torch.Tensor = compression.decompress(block, context)
    return result


def alltoall(
    tensor: torch.Tensor,
    splits: torch.Tensor | Sequence[int] | None = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Traces ``hora.torch.alltoall``. With ``splits``, also returns the received splits."""
    set_id = _id_of(process_set)
    size = _size_of(set_id)
    if splits is None:
        if tensor.shape[0] % size:
            raise UsageError(f"alltoall: {tensor.shape[0]} rows cannot be split evenly by {size}")
        even = torch.full((size,), tensor.shape[0] // size, dtype=torch.int64, device="cpu")
        return torch.ops.hora.alltoall(tensor, even, tensor.shape[0], False, name or "", set_id)[0]
    counts = torch.as_tensor(splits, device="cpu")
    rows, received = torch.ops.hora.alltoall(tensor, counts, -1, False, name or "", set_id)
    return rows, received.to(splits.device) if isinstance(splits, torch.Tensor) else received


def _reduction(name: str | None, op: int, prescale: float, postscale: float) -> tuple[Any, ...]:
    """Converts the arguments of a reduction to the types of the operators' schemas."""
    return name or "", int(op), float(prescale), float(postscale)


def _id_of(process_set: ProcessSet) -> int:
    set_id = process_set.process_set_id
    if set_id is None:
        raise UsageError("the process set is not registered; call hvd.add_process_set first")
    return set_id


@_constant
def _size_of(process_set: int) -> int:
    return _core.topology().size if process_set == 0 else len(_core.process_sets()[process_set])


@_constant
def _rank_in(process_set: int) -> int:
    rank = _core.topology().rank
    return rank if process_set == 0 else _core.process_sets()[process_set].index(rank)


def _with_graph_break(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a wrapper that Dynamo does not trace, so ``function`` runs between two graphs."""
    disable: Callable[..., Callable[..., Any]] = torch.compiler.disable
    if "reason" not in inspect.signature(disable).parameters:  # PyTorch 2.6
        return disable(function)
    return disable(function, reason=f"hora has no PyTorch operators: {unavailable_reason}")


if not available:
    globals().update({name: _with_graph_break(op) for name, op in EAGER_OPERATIONS.items()})
