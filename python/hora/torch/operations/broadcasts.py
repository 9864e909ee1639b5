"""Broadcast. See ``hora.torch.operations.allreduces`` for the conventions of all collectives."""

from __future__ import annotations

import torch
from torch.compiler import is_dynamo_compiling

from hora import _core
from hora.process_sets import ProcessSet, global_process_set
from hora.torch.operations import race_check
from hora.torch.operations.allreduces import allreduce
from hora.torch.operations.autograd import needs_grad, run_differentiable
from hora.torch.operations.eager_fallback import eager_fallback
from hora.torch.operations.handle import Handle
from hora.torch.operations.submission import start, start_in_place
from hora.torch.operations.validation import BROADCAST, Options

__all__ = ["broadcast", "broadcast_", "broadcast_async", "broadcast_async_"]


def broadcast_(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> torch.Tensor:
    """Overwrites ``tensor`` on every rank of the set with the root's values, and returns it.

    ``root_rank`` is a global rank, even within a process set. Shapes and dtypes must match.
    """
    if is_dynamo_compiling():
        with torch.no_grad():
            return tensor.copy_(broadcast(tensor, root_rank, name, process_set))
    options = Options(BROADCAST, root_rank=root_rank, process_set=process_set, priority=priority)
    if race_check.run(name, tensor, tensor, options) is not None:
        return tensor
    return start_in_place(name, tensor, options, blocking=True).wait()


@eager_fallback
def broadcast(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> torch.Tensor:
    """Returns a copy of the root's tensor on every rank. See ``broadcast_`` for the arguments.

    Differentiable: the root's gradient is the mean of all ranks' gradients; other ranks get zeros.
    """
    if is_dynamo_compiling():
        from hora.torch.operations import compiled

        return compiled.broadcast(tensor, root_rank, name, process_set)
    options = Options(BROADCAST, root_rank=root_rank, process_set=process_set, priority=priority)
    if not needs_grad(tensor):
        return start(name, tensor, options, blocking=True).wait()

    def gradient(grad_name: str, gradients: list[torch.Tensor]) -> list[torch.Tensor]:
        mean = allreduce(gradients[0], name=grad_name, process_set=process_set, priority=priority)
        # zeros_like() would detach this rank from the collective of a second derivative.
        mask = torch.tensor(True, device=mean.device)
        return [mean if _core.topology().rank == root_rank else mean.masked_fill(mask, 0)]

    return run_differentiable(name, [tensor], options, gradient)[0]


def broadcast_async_(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle:
    """Starts ``broadcast_`` and returns a handle whose result is ``tensor``."""
    options = Options(BROADCAST, root_rank=root_rank, process_set=process_set, priority=priority)
    return start_in_place(name, tensor, options)


def broadcast_async(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    *,
    priority: int = 0,
) -> Handle:
    """Starts ``broadcast`` and returns a handle whose result is a new, detached tensor."""
    options = Options(BROADCAST, root_rank=root_rank, process_set=process_set, priority=priority)
    return start(name, tensor, options)
