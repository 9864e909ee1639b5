"""What an optimizer has learnt, on its way from one rank, or one process, to another."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from hora.torch.objects import broadcast_plain
from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.parameter_names import parameters_of

__all__ = ["has_rank_local_state", "load_optimizer_state", "resume_optimizer"]


def has_rank_local_state(optimizer: object) -> bool:
    """Whether a rank knows what others do not: parameters, moments, or what it has yet to send."""
    if not isinstance(optimizer, DistributedOptimizer):
        return False
    strategy = optimizer._strategy
    return strategy.trains_apart or bool(strategy.own) or optimizer._settings.is_compressed


def resume_optimizer(
    optimizer: DistributedOptimizer, root_rank: int, own: dict[str, Any] | None
) -> None:
    """Gives an optimizer the state of ``root_rank``'s, but for what is each rank's own.

    ``own`` is this rank's state of the same step; None: it joins, and has none. Collective.
    """
    state = dict(broadcast_plain(optimizer.state_dict, root_rank, "optimizer.state_dict()"))
    strategy = optimizer._strategy
    if own is None:
        if "hvd_errors" in state:
            state["hvd_errors"] = state["hvd_errors"] | {"errors": {}}
        if "hvd" in state:
            learnt = state["hvd"].items()
            state["hvd"] = {key: value for key, value in learnt if key not in strategy.own}
    else:
        if strategy.trains_apart:
            state["state"] = own["state"]
        state |= {key: own[key] for key in ("hvd", "hvd_errors") if key in own}
        if "hvd_errors" in state:  # the same on this rank, however many others there are now
            state["hvd_errors"] = state["hvd_errors"] | {"ranks": optimizer.process_set.size()}
    load_optimizer_state(optimizer, state)
    optimizer.fill_in_gradients()


def load_optimizer_state(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    """``optimizer.load_state_dict(state)``, where each tensor keeps its dtype."""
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
