"""Gives all ranks the parameters that a lazy module draws in a divided call on rank 0."""

from __future__ import annotations

from contextlib import ExitStack

from torch import nn

from hora.process_sets import global_process_set
from hora.torch.divided.checks.inventory import Inventory, is_uninitialized
from hora.torch.divided.scope import await_ranks
from hora.torch.state import broadcast_model_tensors
from hora.torch_patches.dynamo import never_compile


def broadcast_on_first_use(inventory: Inventory, stack: ExitStack) -> None:
    """Makes the first call of each lazy layer collective, until ``stack`` is closed."""
    for reference in inventory.lazy_layers:
        if (layer := reference()) is not None and is_uninitialized(layer):
            _Broadcast(layer, stack)


class _Broadcast:
    """A hook that follows the one in which a lazy module draws its parameters, and then ends."""

    def __init__(self, layer: nn.Module, stack: ExitStack) -> None:
        self._handle = stack.enter_context(layer.register_forward_pre_hook(self))

    @never_compile
    def __call__(self, layer: nn.Module, _inputs: object) -> None:
        self._handle.remove()
        await_ranks(f"the first call of a {type(layer).__name__}", 0)
        tensors = [*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False)]
        broadcast_model_tensors(tensors, 0, global_process_set)
