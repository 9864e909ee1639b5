"""Diagnosis of gradients that were computed too often or modified during their reduction."""

from __future__ import annotations

import gc

import torch
from torch.utils.hooks import RemovableHandle

from hora.errors import UsageError
from hora.torch_patches import callers

SHARED_CAUSE = (
    "it belongs to two distributed optimizers, and the other one reduces it. Use one optimizer "
    "with two parameter groups, or call this optimizer's zero_grad() last before the backward pass"
)
DDP_CAUSE = "the model is in DistributedDataParallel, which also reduces gradients. Use only one"


def extra_backward_error(name: str, passes: int) -> UsageError:
    """Returns the error for an extra backward pass, with its likely cause."""
    cause = (
        "a layer that is used more than once in checkpoint(…, use_reentrant=True) gets a "
        "gradient each time: pass use_reentrant=False"
        if callers.is_in_reentrant_checkpoint()
        else "call step() (or synchronize()) in between, set backward_passes_per_step to the "
        f"number of backward passes ({passes} now), or put all but the last into "
        "optimizer.no_sync(). An optimizer that computes gradients twice for a step (SAM) goes "
        "inside: DistributedOptimizer(SAM(…)). In a GAN, freeze the other network's parameters "
        "(requires_grad_(False)) meanwhile"
    )
    return UsageError(
        f"the gradient of '{name}' was computed more than backward_passes_per_step={passes} times "
        f"since the last step(): {cause}"
    )


def corrupted_gradient_error(owner: str, passes: int) -> UsageError:
    """Returns the error for a step that would use a gradient with an extra backward pass."""
    return UsageError(
        f"the gradient of {owner} holds a backward pass beyond backward_passes_per_step={passes}. "
        "Call synchronize() and zero_grad(), and recompute the gradients"
    )


def diverged_gradients_error() -> UsageError:
    """Returns the error for reduced gradients that differ and cannot be reduced again."""
    return UsageError(
        "the script has changed the reduced gradients in different ways on the ranks. Call "
        "optimizer.synchronize() on all ranks, also on those without data, and then make the same "
        "changes on all of them"
    )


def modified_bucket_error(name: str) -> UsageError:
    """Returns the error for a modified gradient that is applied during the backward pass."""
    return UsageError(
        f"the gradient of '{name}' was changed between backward() and step(), but "
        "step_in_backward=True reduces and applies gradients during the backward pass. Remove that "
        "option, or change each gradient in a hook from parameter.register_hook()"
    )


def modified_gradient_error(
    owner: str, parameter: torch.Tensor | None, hook: RemovableHandle | None
) -> UsageError:
    """Returns the error for a modified gradient that is reduced in place by its ``hook``."""
    cause = (
        "call optimizer.synchronize() first, then change gradients, then step() inside "
        "optimizer.skip_synchronize()"
    )
    if parameter is not None and is_in_ddp(parameter):
        cause = DDP_CAUSE
    elif _has_later_hook(parameter, hook):
        cause = (
            "a hook that was registered after the optimizer was made runs after the gradient has "
            "been taken: register hooks before you call DistributedOptimizer"
        )
    return UsageError(
        f"the gradient of {owner} was changed between backward() and step(), while it was being "
        f"reduced: {cause}"
    )


def _has_later_hook(parameter: torch.Tensor | None, hook: RemovableHandle | None) -> bool:
    """Returns whether another hook receives the accumulated gradient after ``hook``."""
    hook_ids = list(getattr(parameter, "_post_accumulate_grad_hooks", None) or ())
    return hook is not None and hook_ids[-1:] not in ([], [hook.id])


def is_in_ddp(parameter: torch.Tensor) -> bool:
    """Returns whether a DistributedDataParallel model has the parameter. Slow."""
    ddp = torch.nn.parallel.DistributedDataParallel
    models: list[torch.nn.Module] = [model for model in gc.get_objects() if type(model) is ddp]
    return any(parameter is other for model in models for other in model.parameters())
