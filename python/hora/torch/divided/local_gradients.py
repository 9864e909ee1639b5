"""Detects training with gradients of a divided call that nothing has averaged."""

from __future__ import annotations

import weakref
from collections.abc import Sequence

import torch

from hora import runtime
from hora.errors import UsageError
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.usage_errors import is_in_ddp
from hora.torch_patches.dynamo import never_compile
from hora.torch_patches.optimizer_steps import patch_steps

# The gradients that cover only this rank's rows, by the id of their parameter.
_gradients: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()


def record(leaves: Sequence[torch.Tensor]) -> None:
    """Records that a backward pass has reached these tensors from inside a call."""
    averaged = GradientReducer.hooked_parameters(set_id=0)
    if averaged.issuperset(map(id, leaves)) or not runtime.is_initialized() or runtime.size() == 1:
        return
    patch_steps(_after_step)
    for leaf in leaves:
        if id(leaf) not in averaged and leaf.grad is not None:
            _gradients[id(leaf)] = leaf.grad


@never_compile
def _after_step(optimizer: torch.optim.Optimizer) -> None:
    if not _gradients or not hasattr(optimizer, "param_groups"):
        return
    local = [x for x in parameters_of(optimizer) if _gradients.get(id(x), False) is x.grad]
    averaged = GradientReducer.hooked_parameters(set_id=0) if local else set()
    local = [each for each in local if id(each) not in averaged]
    if local and not is_in_ddp(local[0]):
        raise UsageError(
            f"data_parallel: this {type(optimizer).__name__} is not wrapped for all ranks, and has "
            "stepped on gradients that cover only this rank's rows. Write optimizer = "
            "hvd.wrap_optimizer(optimizer, model) for each optimizer, before its first backward "
            "pass. To optimize an input instead of a model, pass it to the call as an argument"
        )
