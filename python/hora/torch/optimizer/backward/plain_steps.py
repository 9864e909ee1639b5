"""Warns if a plain optimizer steps a formerly wrapped model, whose gradients are then local."""

from __future__ import annotations

import weakref

import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from hora import runtime
from hora._internal.script_warnings import warn
from hora.process_sets import global_process_set
from hora.torch.optimizer.backward.rounds import Member
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.usage_errors import is_in_ddp
from hora.torch.optimizer.replica_check import is_read_by_divided_calls
from hora.torch_patches.dynamo import never_compile
from hora.torch_patches.optimizer_steps import patch_steps

# These are modules, because torch.utils.swap_tensors rejects a parameter with a weak reference.
_modules: weakref.WeakSet[nn.Module] = weakref.WeakSet()
_wrappers: weakref.WeakSet[Member] = weakref.WeakSet()
# The optimizers that were checked since a wrapper was last freed, with their numbers of groups.
_checked = WeakIdKeyDictionary()


def watch_steps(model: nn.Module, wrapper: Member) -> None:
    """Checks the optimizers that step ``model`` from now on, also after ``wrapper`` is freed."""
    process_set = wrapper.synchronizer.process_set
    if process_set != global_process_set and process_set.size() == 1:
        return
    patch_steps(_after_step)
    _modules.update(model.modules())
    _wrappers.add(wrapper)
    weakref.finalize(wrapper, _check_again).atexit = False


def _check_again() -> None:
    global _checked  # noqa: PLW0603 - a finalizer may interrupt a use of the old dictionary
    _checked = WeakIdKeyDictionary()


@never_compile
def _after_step(optimizer: torch.optim.Optimizer) -> None:
    groups = len(getattr(optimizer, "param_groups", ()))
    if _checked.get(optimizer, 0) == groups:  # type: ignore[no-untyped-call]
        return
    _checked[optimizer] = groups
    if not runtime.is_initialized() or runtime.size() == 1:
        return
    local = _local_parameters(optimizer)
    if not local or is_read_by_divided_calls(set(map(id, local))):
        return  # the backward pass of a divided call averages them
    if not is_in_ddp(local[0]):
        warn(
            f"wrap_optimizer: this {type(optimizer).__name__} is not wrapped, and the optimizer "
            "that was wrapped with its model no longer averages the gradients, so each rank trains "
            "its own model. Write optimizer = hvd.wrap_optimizer(optimizer, model) for each new "
            "optimizer. To train on one rank on purpose, use copy.deepcopy(model)",
            RuntimeWarning,
        )


def _local_parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Returns the optimizer's trainable parameters in wrapped models that nothing averages."""
    averaged = GradientReducer.hooked_parameters()
    for wrapper in _wrappers:
        reducer = wrapper.reducer
        if not reducer.is_suspended and any(each.requires_grad for each in reducer.parameters):
            averaged.update(map(id, wrapper.extra.other_parameters.values()))
    local = [x for x in parameters_of(optimizer) if x.requires_grad and id(x) not in averaged]
    if not local:
        return []
    wrapped = {each for module in _modules for each in module.parameters(recurse=False)}
    return [each for each in local if each in wrapped]
