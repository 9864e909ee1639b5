"""Translation of PyTorch optimizers into the update rules that parameter servers run."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from hora.codecs import Codec
from hora.core.ops import ReduceOp
from hora.errors import UsageError
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.strategy import refuse_gradient_options

Rule = tuple[int, float, float, float, float, float]  # see _core.ParameterClient

ADD_RULE: Rule = (0, 1.0, 0.0, 0.0, 0.0, 0.0)  # adds the push to the parameter


def check_server_settings(settings: OptimizerSettings) -> None:
    """Raises UsageError for settings that parameter servers do not support."""
    refuse_gradient_options(settings, "ParameterServer sends each parameter by itself")
    if settings.op != ReduceOp.AVERAGE:
        raise UsageError("ParameterServer averages pushes and requires op=Average")
    if settings.is_compressed and not isinstance(settings.compression, (Codec, Mapping)):
        raise UsageError(
            "ParameterServer compresses only with codecs, such as hvd.BF16(), not "
            f"compression={settings.compression!r}"
        )


def rules_of(optimizer: torch.optim.Optimizer) -> dict[torch.Tensor, Rule]:
    """Returns each parameter's current update rule. Raises UsageError if it is unsupported."""
    if (make := _RULE_BUILDERS.get(type(optimizer))) is None:
        known = ", ".join(kind.__name__ for kind in _RULE_BUILDERS)
        raise UsageError(
            f"parameter servers can run {known}, but not {type(optimizer).__name__}. Use "
            'ParameterServer(push="delta") to run it on the ranks'
        )
    for group in optimizer.param_groups:
        if len(set(group["params"])) < len(group["params"]):
            raise UsageError(
                "parameter servers update a parameter once per step, but the optimizer lists one "
                'twice. Remove the duplicate, or use ParameterServer(push="delta")'
            )
        for option in ("amsgrad", "maximize", "differentiable"):
            if group.get(option):
                raise UsageError(
                    f'parameter servers do not support {option}. Use ParameterServer(push="delta")'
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
    beta1, beta2 = map(float, group["betas"])
    rate, decay, epsilon = (float(group[name]) for name in ("lr", "weight_decay", "eps"))
    return kind, rate, decay, beta1, beta2, epsilon


_RULE_BUILDERS: dict[type[torch.optim.Optimizer], Callable[[Mapping[str, Any]], Rule]] = {
    torch.optim.SGD: _sgd,
    torch.optim.Adam: _adam,
    torch.optim.AdamW: lambda group: _adam({**group, "decoupled_weight_decay": True}),
}
