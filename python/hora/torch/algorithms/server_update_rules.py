"""What a parameter server needs to know to take an optimizer's steps itself."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from hora.codecs import Codec
from hora.errors import UsageError
from hora.ops import ReduceOp
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.strategy import refuse_gradient_options

__all__ = ["ADDING", "Rule", "refuse_settings", "rules_of"]

Rule = tuple[int, float, float, float, float, float]  # see _core.ParameterClient

ADDING: Rule = (0, 1.0, 0.0, 0.0, 0.0, 0.0)  # a push is a change of the parameter


def refuse_settings(settings: OptimizerSettings) -> None:
    """Raises UsageError for those that servers cannot follow."""
    refuse_gradient_options(settings, "ParameterServer sends each parameter by itself")
    if settings.op != ReduceOp.AVERAGE:
        raise UsageError("ParameterServer averages what it gets: no other op")
    if settings.is_compressed and not isinstance(settings.compression, (Codec, Mapping)):
        raise UsageError(
            "ParameterServer pushes by codecs, such as hvd.BF16(), not "
            f"compression={settings.compression!r}"
        )


def rules_of(optimizer: torch.optim.Optimizer) -> dict[torch.Tensor, Rule]:
    """The rule for each parameter, with the numbers of today. Raises UsageError for most others."""
    make = _MAKERS.get(type(optimizer))
    if make is None:
        known = ", ".join(kind.__name__ for kind in _MAKERS)
        raise UsageError(
            f"parameter servers take the steps of {known}, not of {type(optimizer).__name__}: let "
            'the ranks take them, ParameterServer(push="delta")'
        )
    for group in optimizer.param_groups:
        for option in ("amsgrad", "maximize", "differentiable"):
            if group.get(option):
                raise UsageError(
                    f'parameter servers have no {option}: use ParameterServer(push="delta")'
                )
    return {
        parameter: make(group) for group in optimizer.param_groups for parameter in group["params"]
    }


def _sgd(group: Mapping[str, Any]) -> Rule:
    kind = 2 if group["nesterov"] else 1
    names = "lr", "weight_decay", "momentum", "dampening"
    rate, decay, momentum, dampening = (float(group[name]) for name in names)
    return kind, rate, decay, momentum, dampening, 0.0


def _adam(group: Mapping[str, Any]) -> Rule:
    kind = 4 if group.get("decoupled_weight_decay") else 3
    first, second = map(float, group["betas"])
    return (
        kind,
        float(group["lr"]),
        float(group["weight_decay"]),
        first,
        second,
        float(group["eps"]),
    )


def _adamw(group: Mapping[str, Any]) -> Rule:
    return 4, *_adam(group)[1:]


_MAKERS: dict[type[torch.optim.Optimizer], Callable[[Mapping[str, Any]], Rule]] = {
    torch.optim.SGD: _sgd,
    torch.optim.Adam: _adam,
    torch.optim.AdamW: _adamw,
}
