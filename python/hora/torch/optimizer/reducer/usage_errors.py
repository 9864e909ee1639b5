"""The errors for gradients that have changed in flight, or in different ways on the ranks."""

from __future__ import annotations

import gc
from collections.abc import Container, Mapping

import torch
from torch.utils.hooks import RemovableHandle

from hora.diagnosis.advice import BACKWARD_PASS_REMEDY
from hora.errors import MismatchError, UsageError
from hora.torch.optimizer.reducer.contract import REDUCES_IN_BACKWARD, Contract
from hora.torch_patches import callers

SHARED_CAUSE = (
    "it belongs to two distributed optimizers, and the other one reduces it. Use one optimizer "
    "with two parameter groups, or call this optimizer's zero_grad() last before the backward pass"
)
DDP_CAUSE = "the model is in DistributedDataParallel, which also reduces gradients. Use only one"
_WITHOUT_OVERLAP = "Or pass overlap=False when you wrap the optimizer, which permits any change"


def further_pass_error(name: str, passes: int, *, has_listener: bool) -> UsageError:
    """Returns the error for a further pass through a gradient that is being reduced in place."""
    cause = (
        "a layer that is used more than once in checkpoint(…, use_reentrant=True) gets a "
        "gradient each time: pass use_reentrant=False"
        if callers.is_in_reentrant_checkpoint()
        else "call step() (or synchronize()) in between, set backward_passes_per_step to the "
        f"number of backward passes ({passes} now), or put all but the last into "
        "optimizer.no_sync()"
    )
    return UsageError(
        f"the gradient of '{name}' was computed more than backward_passes_per_step={passes} times "
        f"since the last step(), while it was being reduced in place: {cause}. "
        f"{_alternative(has_listener)}"
    )


def in_flight_error(call: str, *, has_listener: bool) -> UsageError:
    """Returns the error for a call that would change a reduction in place."""
    first = "step()" if has_listener else "synchronize()"
    return UsageError(
        f"{call} was called after backward() but before step(), while the gradients are being "
        f"reduced in place: call {first} first. {_alternative(has_listener)}"
    )


def discarded_result_error(name: str, *, is_here: bool, contract: Contract) -> UsageError:
    """Returns the error for a reduced gradient that only some ranks have discarded."""
    ranks = ("this rank", "another") if is_here else ("another rank", "this one")
    remedy = (
        BACKWARD_PASS_REMEDY
        if contract is REDUCES_IN_BACKWARD
        else (
            "To retry a backward pass on one rank, call zero_grad() without synchronize(). "
            'Iterating over "params" in optimizer.param_groups also reduces, so do that on all '
            "ranks, or use model.parameters()"
        )
    )
    return UsageError(
        f"{ranks[0]} has discarded the reduced gradient of '{name}', but {ranks[1]} has kept it, "
        "so their average would be wrong. Call zero_grad() on all ranks, and recompute the "
        f"gradients. {remedy}"
    )


def diverged_gradients_error() -> UsageError:
    """Returns the error for reduced gradients that differ and cannot be reduced again."""
    return UsageError(
        "the script has changed the reduced gradients in different ways on the ranks. Call "
        "optimizer.synchronize() on all ranks, also on those without data, and then make the same "
        "changes on all of them"
    )


def different_trainable_error(
    name: str, names_by_rank: Mapping[int, Container[str]]
) -> MismatchError:
    """Returns the error for a parameter that only some ranks train."""
    training = min(rank for rank, names in names_by_rank.items() if name in names)
    other = min(rank for rank, names in names_by_rank.items() if name not in names)
    return MismatchError(
        f"the ranks' optimizers differ: rank {training} trains '{name}', which is frozen or "
        f"missing on rank {other}. Set requires_grad and add parameters in the same way on all "
        "ranks. A rank need not use every trainable parameter"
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
        f"optimizer.skip_synchronize(). {_WITHOUT_OVERLAP}"
    )
    if parameter is not None and is_in_ddp(parameter):
        cause = DDP_CAUSE
    elif _has_later_hook(parameter, hook):
        cause = (
            "a hook that was registered after the optimizer was made runs after the gradient has "
            "been taken: register hooks before you call DistributedOptimizer. "
            f"{_WITHOUT_OVERLAP}"
        )
    return UsageError(
        f"the gradient of {owner} was changed between backward() and step(), while it was being "
        f"reduced in place: {cause}"
    )


def _alternative(has_listener: bool) -> str:
    if has_listener:
        return "Or remove step_in_backward=True, or the algorithm that overrides grad_ready"
    return _WITHOUT_OVERLAP


def _has_later_hook(parameter: torch.Tensor | None, hook: RemovableHandle | None) -> bool:
    """Returns whether another hook receives the accumulated gradient after ``hook``."""
    hook_ids = list(getattr(parameter, "_post_accumulate_grad_hooks", None) or ())
    return hook is not None and hook_ids[-1:] not in ([], [hook.id])


def is_in_ddp(parameter: torch.Tensor) -> bool:
    """Returns whether a DistributedDataParallel model has the parameter. Slow."""
    ddp = torch.nn.parallel.DistributedDataParallel
    models: list[torch.nn.Module] = [model for model in gc.get_objects() if type(model) is ddp]
    return any(parameter is other for model in models for other in model.parameters())
