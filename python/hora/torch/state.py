"""Brings every rank to the same model and optimizer before training starts or resumes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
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
from hora.torch.optimizer_state import load_optimizer_state

__all__ = ["broadcast_optimizer_state", "broadcast_parameters"]

_Named = Iterable[tuple[str, torch.Tensor]]


def broadcast_parameters(
    params: torch.nn.Module | Mapping[str, Any] | _Named | Iterable[torch.Tensor],
    root_rank: int = 0,
    process_set: ProcessSet = global_process_set,
) -> None:
    """Overwrites the tensors of every rank of the set, in place, with those of ``root_rank``.

    ``params`` is a module (its parameters and all its buffers), a ``state_dict``, or an iterable,
    also a generator, of (name, tensor) pairs or of tensors, which then meet by position. Entries
    that are None are left out. Anything else raises ``UsageError`` before anything is sent: a
    value such as ``_extra_state`` cannot be overwritten in place; ``broadcast_object`` brings it
    to every rank. ``root_rank`` is a global rank.
    """
    pairs = list(_pairs(params))
    for name, value in pairs:
        if not isinstance(value, torch.Tensor):
            raise UsageError(
                f"'{name}' is of type {type(value).__name__}; only tensors can be overwritten in "
                "place: leave it out, and bring it to every rank with broadcast_object"
            )
    wait_all(
        [
            _start(value, root_rank, f"broadcast.parameters.{name}", process_set)
            for name, value in pairs
        ]
    )


def _start(tensor: torch.Tensor, root_rank: int, name: str, process_set: ProcessSet) -> Handle:
    if tensor.layout is not torch.strided or is_lazy(tensor) or not may_overlap(tensor):
        return broadcast_async_(tensor, root_rank, name, process_set)

    def write(received: torch.Tensor) -> torch.Tensor:
        """Each value once where elements share memory, as after expand()."""
        place = tensor.detach()
        for axis, stride in enumerate(tensor.stride()):
            if stride == 0 and tensor.shape[axis] > 1:
                place, received = place.narrow(axis, 0, 1), received.narrow(axis, 0, 1)
        place.copy_(received)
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
    """Gives every rank's optimizer the state and the hyper-parameters of ``root_rank``'s.

    Ranks that have no state yet receive it whole; numbers stay numbers, tensors keep their dtype,
    and no step is taken: parameters, step counts and (of a plain optimizer) gradients stay as they
    are. Parameters of a ``DistributedOptimizer`` that have no gradient get one of zeros, which is
    what they have after Horovod's broadcast, too. Works for every optimizer of ``torch.optim``. The
    ranks' optimizers hold parameters of the same shapes in the same order. ``root_rank`` is a
    global rank. ``model`` is accepted for Horovod's sake and not needed. State that is neither
    plain data nor tensors raises ``UsageError`` on every rank, unless all pass
    ``allow_pickle=True``.
    """
    del model
    if allow_pickle:
        received = broadcast_object(
            optimizer.state_dict(), root_rank, process_set=process_set, allow_pickle=True
        )
    else:
        received = broadcast_plain(
            optimizer.state_dict, root_rank, "optimizer.state_dict()", process_set=process_set
        )
    if runtime.rank() != root_rank:
        load_optimizer_state(optimizer, received)
    if isinstance(optimizer, DistributedOptimizer):
        optimizer.fill_in_gradients()


def _pairs(params: Any) -> Iterator[tuple[str, Any]]:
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
            "a module, a state_dict, or an iterable of (name, tensor) pairs or of tensors is "
            f"needed, not {type(params).__name__}"
        ) from None
    for index, entry in enumerate(entries):
        is_pair = isinstance(entry, tuple) and len(entry) == 2
        name, value = entry if is_pair else (str(index), entry)
        if value is not None:
            yield str(name), value
