"""Loading of optimizer state that comes from another rank or process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from hora.torch.objects import broadcast_plain
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import parameters_of


def has_rank_local_state(optimizer: object) -> bool:
    """Returns whether parameters, optimizer state or residuals differ between the ranks."""
    if not isinstance(optimizer, DistributedOptimizer):
        return False
    strategy = optimizer._strategy
    return strategy.trains_apart or bool(strategy.own) or optimizer._settings.is_compressed


def resume_optimizer(
    optimizer: DistributedOptimizer, root_rank: int, own: dict[str, Any] | None
) -> None:
    """Loads the root's optimizer state, except for the rank-local parts. A collective.

    ``own`` is this rank's state at the same step, or None for a new rank, which has no state.
    """
    state = dict(broadcast_plain(optimizer.state_dict, root_rank, "optimizer.state_dict()"))
    strategy = optimizer._strategy
    if own is None:
        if "hvd_errors" in state:
            state["hvd_errors"] = state["hvd_errors"] | {"errors": {}}
        if "hvd" in state:
            items = state["hvd"].items()
            state["hvd"] = {key: value for key, value in items if key not in strategy.own}
    else:
        if strategy.trains_apart:
            state["state"] = own["state"]
        state |= {key: own[key] for key in ("hvd", "hvd_errors") if key in own}
        if "hvd_errors" in state:  # this rank's residuals stay valid if the size has changed
            state["hvd_errors"] = state["hvd_errors"] | {"ranks": optimizer.process_set.size()}
    load_optimizer_state(optimizer, state)
    optimizer.fill_in_gradients()


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """Calls ``optimizer.load_state_dict(state)`` and preserves the dtype of each state tensor."""
    optimizer.load_state_dict(state)
    _restore_dtypes(optimizer, state.get("state", {}))


def _restore_dtypes(optimizer: torch.optim.Optimizer, received: Mapping[Any, Any]) -> None:
    """Undoes the cast to the parameter's dtype that ``load_state_dict`` applies to tensors."""
    parameters = parameters_of(optimizer)
    for index, entries in received.items():
        if not (isinstance(index, int) and isinstance(entries, dict)):
            continue
        state = optimizer.state[parameters[index]]
        for key, value in entries.items():
            loaded = state.get(key)
            both = isinstance(value, torch.Tensor) and isinstance(loaded, torch.Tensor)
            if both and loaded.dtype != value.dtype:
                state[key] = value.to(loaded.device)
