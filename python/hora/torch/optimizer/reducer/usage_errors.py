"""What to tell people of a gradient that came too often, or changed while it was reduced."""

from __future__ import annotations

import gc
import sys

import torch
from torch.utils.hooks import RemovableHandle

from hora.errors import UsageError

__all__ = ["changed", "spoilt", "too_often"]

_SHARED = (
    "it belongs to two distributed optimizers, and every backward pass is for both: make one "
    "optimizer with both kinds of settings (parameter groups), or delete the first before you make "
    "the second"
)


def too_often(name: str, passes: int, is_shared: bool) -> UsageError:
    """For a gradient that came before its time: what may have brought it, and what to do.

    ``is_shared``: another distributed optimizer has the same parameter.
    """
    return UsageError(
        f"the gradient of '{name}' was computed more than backward_passes_per_step={passes} times "
        f"since the last step(): {_why_too_often(passes, is_shared)}"
    )


def spoilt(name: str, passes: int) -> UsageError:
    """For a step that would use such a gradient."""
    return UsageError(
        f"the gradient of '{name}' holds a backward pass beyond backward_passes_per_step={passes}, "
        "added while it was being reduced: call synchronize() and zero_grad(), and compute the "
        "gradients anew"
    )


def changed(
    name: str, parameter: torch.Tensor, hook: RemovableHandle | None, is_shared: bool
) -> UsageError:
    """For a gradient that was written to meanwhile: who may have done so, and what to do.

    ``hook`` is hora's own on it; ``is_shared`` as for ``too_often``.
    """
    return UsageError(
        f"the gradient of '{name}' was changed between backward() and step(), while it was being "
        f"reduced: {_why_changed(parameter, hook, is_shared)}"
    )


def _why_too_often(passes: int, is_shared: bool) -> str:
    if _in_reentrant_checkpoint():
        return (
            "a layer that is used more than once in checkpoint(…, use_reentrant=True) gets a "
            "gradient each time: pass use_reentrant=False"
        )
    if is_shared:
        return _SHARED
    return (
        "call step() (or synchronize()) in between, set backward_passes_per_step to the number of "
        f"backward passes ({passes} now), or put all but the last into optimizer.no_sync(). An "
        "optimizer that computes gradients twice for a step (SAM) goes inside: "
        "DistributedOptimizer(SAM(…)). In a GAN, freeze the other network's parameters "
        "(requires_grad_(False)) meanwhile"
    )


def _why_changed(parameter: torch.Tensor, hook: RemovableHandle | None, is_shared: bool) -> str:
    if is_shared:
        return _SHARED
    if _is_in_ddp(parameter):
        return (
            "the model is in DistributedDataParallel, which reduces gradients itself: leave out "
            "one of the two"
        )
    later = list(getattr(parameter, "_post_accumulate_grad_hooks", None) or ())
    if hook is not None and later[-1:] not in ([], [hook.id]):
        return (
            "a hook that was registered after the optimizer was made runs after the gradient has "
            "been taken: register hooks before you call DistributedOptimizer"
        )
    return (
        "call optimizer.synchronize() first, then change gradients, then step() inside "
        "optimizer.skip_synchronize()"
    )


def _in_reentrant_checkpoint() -> bool:
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
        name = frame.f_code.co_filename.replace("\\", "/")
        if frame.f_code.co_name == "backward" and name.endswith("torch/utils/checkpoint.py"):
            return True
    return False


def _is_in_ddp(parameter: torch.Tensor) -> bool:
    ddp = torch.nn.parallel.DistributedDataParallel
    models: list[torch.nn.Module] = [one for one in gc.get_objects() if type(one) is ddp]
    return any(parameter is own for model in models for own in model.parameters())
