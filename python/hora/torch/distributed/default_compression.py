"""Applies ``horarun --compress`` to the DDP models of an unedited program.

The constructor of a model makes every decision that the ranks must share, because only one rank may
run a later forward pass or make a copy. DDP accepts only one communication hook, so hora registers
its own as late as possible: when the first gradient arrives.
"""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Any

from hora.codecs import Codec, Int8
from hora.errors import UsageError
from hora.membership import detect
from hora.torch.distributed.collectives import backend_of
from hora.torch.distributed.ddp_hooks import register_codecs
from hora.torch.operations.auto_codec import codec_of_job
from hora.torch.operations.default_codec import default_codec, dtype_obstacle, report_compression
from hora.torch.operations.residual_guard import ResidualGuard, before_accumulation


@dataclass
class _Plan:
    """What hora does with one model. ``reason`` explains the codec, or why there is none."""

    codec: Codec | None = None
    reason: str = ""
    group: weakref.ref[Any] | None = None  # the group that has assigned ``number``
    number: int = 0
    guard: ResidualGuard | None = None
    is_applied: bool = False


_plans: weakref.WeakKeyDictionary[Any, _Plan] = weakref.WeakKeyDictionary()
_SUBJECT = "a DistributedDataParallel model"


def plan_compression(model: Any, obstacle: str = "", *, is_copy: bool = False) -> None:
    """Selects the codec and the number of a model that is being constructed. Decides only once.

    With ``auto``, this is a collective of the model's group.
    """
    if model in _plans or (codec := default_codec()) is None:
        return
    plan = _plans[model] = _Plan(reason=obstacle or _find_obstacle(model, is_copy))
    if model._use_python_reducer:  # torch.compile would trace a hook
        apply_compression(model)
        return
    if not plan.reason:
        group = backend_of(model.process_group)
        plan.group = weakref.ref(group)
        plan.number = group.next_model_number()
        if codec != "auto":
            plan.codec = codec
        elif detect.is_elastic():
            plan.codec = Int8()
            plan.reason = "a replacement rank could not repeat the measurement"
        else:
            plan.codec = codec_of_job(group.number, logs=group.rank() == 0)
            plan.reason = "" if plan.codec else "no codec is faster on this network"
    if plan.codec is not None and plan.codec.feedback:
        plan.guard = ResidualGuard(model.parameters())
    before_accumulation(model, model.parameters(), lambda model, _: apply_compression(model))


def apply_compression(model: Any, obstacle: str = "") -> None:
    """Registers the planned codec unless there is an obstacle, once. Does not communicate."""
    if (plan := _plans.get(model)) is None or plan.is_applied:
        return
    plan.is_applied = True
    guard, plan.guard = plan.guard, None  # only the hook keeps it alive
    if plan.codec is not None and model._get_ddp_logging_data().get("comm_hook"):
        obstacle = "it has its own communication hook"
    elif plan.group is not None and plan.group() is not backend_of(model.process_group):
        obstacle = "its process group has changed"
    if obstacle:
        plan.codec = None
        plan.reason = obstacle
    if plan.codec is not None:
        register_codecs(model, plan.codec, plan.number, guard=guard)
    if model.process_group.rank() == 0:
        report_compression(_SUBJECT, plan.codec, plan.reason)


def compress_before_join(model: Any, divides_by_initial_size: bool) -> None:
    """Prepares for ``model.join()``. Raises ``UsageError`` if the hook would change the average."""
    option = "join(divide_by_initial_world_size=False)"
    apply_compression(model, "" if divides_by_initial_size else f"it uses {option}")
    if _plans.get(model, _Plan()).codec and not divides_by_initial_size:
        raise UsageError(
            f"{option} cannot follow a step with compressed gradients, because a communication "
            "hook always divides by the initial size. Remove that option or --compress"
        )


def _find_obstacle(model: Any, is_copy: bool) -> str:
    """Returns why the model cannot use a codec, or ""."""
    group = backend_of(model.process_group)
    if group is None or model.device_type not in group._spec.devices:
        return "hora does not serve its process group. For Gloo, add --replace-gloo"
    if model._use_python_reducer:
        return "it does not use DDP's reducer"
    if group.is_on_one_host and not group.is_resizable:
        return "its ranks are on one host"
    if is_copy:
        return "it is a copy. Copy the inner module, and wrap that copy on all ranks"
    return dtype_obstacle(model.parameters())
