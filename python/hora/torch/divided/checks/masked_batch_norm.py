"""Rejects a ``BatchNorm`` layer that trains in a divided call with ``mask``."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import NoReturn

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from hora.errors import UsageError
from hora.torch.divided.checks.inventory import wrapped_inventories
from hora.torch.divided.checks.model_state import ModelState
from hora.torch_patches.dynamo import never_compile


def reject_batch_norm(state: ModelState, stack: ExitStack) -> None:
    """Makes the ``BatchNorm`` layers in training mode raise, until ``stack`` is closed."""
    wrapped = {} if state.is_module else wrapped_inventories(searches=bool(state.schedule.due))
    for inventory in state.inventory, *wrapped.values():
        for reference, path in inventory.norm_layers.items():
            if isinstance(layer := reference(), _BatchNorm) and layer.training:
                stack.enter_context(layer.register_forward_pre_hook(partial(_reject, path)))


@never_compile
def _reject(path: str, _layer: nn.Module, _inputs: object) -> NoReturn:
    raise UsageError(
        f"data_parallel: the BatchNorm layer {path!r} is in training mode. With mask, it would "
        "normalize rows of similar lengths without their padding, which biases it. Remove mask "
        "and call hvd.convert_sync_batchnorm(model), put the layer in eval() mode, or use "
        "LayerNorm or GroupNorm"
    )
