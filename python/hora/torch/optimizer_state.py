"""Loading of optimizer state that comes from another rank or process."""

from __future__ import annotations

from typing import Any

import torch

from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import parameters_of


def has_rank_local_state(optimizer: object) -> bool:
    """Returns whether parameters, optimizer state or residuals differ between the ranks."""
    if not isinstance(optimizer, DistributedOptimizer):
        return False
    strategy = optimizer._strategy
    return strategy.trains_apart or bool(strategy.own) or optimizer._settings.is_compressed


def load_optimizer_state(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    """Calls ``optimizer.load_state_dict(saved)`` and restores the format of each state tensor.

    That undoes the cast to the parameter's dtype that ``load_state_dict`` applies to tensors, and
    gives them the parameter's strides, which serialization drops and fused optimizers need.
    """
    optimizer.load_state_dict(saved)
    parameters = parameters_of(optimizer)
    for index, entries in saved.get("state", {}).items():
        if not (isinstance(index, int) and isinstance(entries, dict)):
            continue
        parameter = parameters[index]
        state = optimizer.state[parameter]
        for key, value in entries.items():
            loaded = state.get(key)
            both = isinstance(value, torch.Tensor) and isinstance(loaded, torch.Tensor)
            if both and loaded.dtype != value.dtype:
                loaded = state[key] = value.to(loaded.device)
            if both and _needs_strides(loaded, parameter):
                state[key] = torch.empty_like(parameter, dtype=loaded.dtype).copy_(loaded)


def _needs_strides(tensor: torch.Tensor, parameter: torch.Tensor) -> bool:
    is_dense = tensor.layout is torch.strided and parameter.layout is torch.strided
    return is_dense and not parameter.is_contiguous() and tensor.shape == parameter.shape
