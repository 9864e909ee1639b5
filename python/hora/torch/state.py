"""Broadcast of model and optimizer state before training starts or resumes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from hora import runtime
from hora.errors import UsageError
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.objects import broadcast_object, broadcast_plain
from hora.torch.operations.broadcasts import broadcast_async, broadcast_async_
from hora.torch.operations.handle import Handle, wait_all
from hora.torch.operations.tensors import may_overlap
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer_state import load_optimizer_state, portable_state
from hora.torch.sparse_broadcast import SPARSE_LAYOUTS, broadcast_sparse_

__all__ = ["broadcast_optimizer_state", "broadcast_parameters"]

_Named = Iterable[tuple[str, torch.Tensor]]


def broadcast_parameters(
    params: torch.nn.Module | Mapping[str, Any] | _Named | Iterable[torch.Tensor],
    root_rank: int = 0,
    process_set: ProcessSet = global_process_set,
) -> None:
    """Overwrites the tensors on every rank of the set, in place, with those of the root.

    Args:
        params: A module (all parameters and buffers), a ``state_dict``, or an iterable of (name,
            tensor) pairs or of tensors. Unnamed tensors match by position. None is skipped.
            Only a module may have sparse tensors.
        root_rank: The sender's global rank.
        process_set: The ranks that take part.

    Raises:
        UsageError: An entry, such as ``_extra_state``, is not a tensor and cannot be overwritten in
            place. Nothing has been sent. Use ``broadcast_object`` for such values.
    """
    pairs = list(_named_entries(params))
    for name, value in pairs:
        if not isinstance(value, torch.Tensor):
            raise UsageError(
                f"'{name}' is of type {type(value).__name__}; only tensors can be overwritten in "
                "place. Leave it out and send it with broadcast_object"
            )
        if value.layout in SPARSE_LAYOUTS and not isinstance(params, torch.nn.Module):
            raise UsageError(
                f"broadcast_parameters: '{name}' is sparse, so the root's values may need new "
                "memory, which an entry of a state_dict would not share with its module. Pass the "
                "module itself"
            )
    broadcast_model_tensors(pairs, root_rank, process_set)


def broadcast_model_tensors(tensors: _Named, root_rank: int, process_set: ProcessSet) -> None:
    """Overwrites the parameters and buffers of a model, which may be sparse, with the root's."""
    named = [(f"broadcast.parameters.{key}", tensor) for key, tensor in tensors]
    sparse = {name: tensor for name, tensor in named if tensor.layout in SPARSE_LAYOUTS}
    others = ((name, tensor) for name, tensor in named if name not in sparse)
    wait_all([_start_broadcast(name, tensor, root_rank, process_set) for name, tensor in others])
    for name in sorted(sparse):
        broadcast_sparse_(sparse[name], root_rank, name, process_set)


def _start_broadcast(
    name: str, tensor: torch.Tensor, root_rank: int, process_set: ProcessSet
) -> Handle:
    if tensor.layout is not torch.strided or is_lazy(tensor) or not may_overlap(tensor):
        return broadcast_async_(tensor, root_rank, name, process_set)

    def write(received: torch.Tensor) -> torch.Tensor:
        """Writes each value once, because the elements of an expanded tensor share memory."""
        target = tensor.detach()
        for axis, stride in enumerate(tensor.stride()):
            if stride == 0 and tensor.shape[axis] > 1:
                target = target.narrow(axis, 0, 1)
                received = received.narrow(axis, 0, 1)
        target.copy_(received)
        return tensor

    return broadcast_async(tensor, root_rank, name, process_set).then(write)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer,
    root_rank: int,
    model: torch.nn.Module | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    allow_pickle: bool = False,
) -> None:
    """Copies the root's optimizer state and hyperparameters to every rank of the set.

    Works with every optimizer in ``torch.optim``, including on ranks that have no state yet.
    Numbers remain numbers and tensors keep their dtype. ``param_groups`` and ``state`` remain the
    same objects, which an inner optimizer may share. No step is taken, so parameters, step
    counts and gradients are unaffected, except that a ``DistributedOptimizer`` fills in missing
    gradients with zeros, as in Horovod, unless it comes from ``wrap_optimizer``.

    Args:
        optimizer: Must hold parameters of the same shapes, in the same order, on all ranks.
        root_rank: The sender's global rank.
        model: Ignored; accepted for compatibility with Horovod.
        process_set: The ranks that take part.
        allow_pickle: Pass True on all ranks if the state holds more than plain data and tensors.
            Otherwise such state raises ``UsageError`` on every rank.
    """
    if isinstance(optimizer, DistributedOptimizer) and optimizer._reducer.is_pending_in_place:
        optimizer._finish_pending()  # these reductions still change the residuals
    state = partial(portable_state, optimizer)
    if allow_pickle:
        received = broadcast_object(state(), root_rank, process_set=process_set, allow_pickle=True)
    else:
        received = broadcast_plain(state, root_rank, "optimizer.state_dict()", None, process_set)
    # Loading restarts a strategy's exchanges, which the root must do together with the others.
    if runtime.rank() != root_rank or "hvd" in received:
        load_optimizer_state(optimizer, received)
    if isinstance(optimizer, DistributedOptimizer):
        optimizer._after_broadcast()


def _named_entries(params: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(params, torch.nn.Module):
        yield from params.named_parameters()
        yield from params.named_buffers()
        return
    if isinstance(params, torch.Tensor):
        raise UsageError("broadcast_parameters takes several tensors; for one, call broadcast_")
    if isinstance(params, Mapping):
        params = params.items()
    try:
        entries = iter(params)
    except TypeError:
        raise UsageError(
            "expected a module, a state_dict, or an iterable of (name, tensor) pairs or of "
            f"tensors, got {type(params).__name__}"
        ) from None
    for index, entry in enumerate(entries):
        is_pair = isinstance(entry, tuple) and len(entry) == 2
        name, value = entry if is_pair else (str(index), entry)
        if value is not None:
            yield str(name), value
