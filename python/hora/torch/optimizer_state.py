"""Transfer of an optimizer's state to another rank or process."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch

from hora.torch.optimizer.distributed_optimizer import DistributedOptimizer
from hora.torch.optimizer.nested_optimizers import (
    add_state_dict_hook_tables,
    has_detached_groups,
    preserving_identity,
)
from hora.torch.optimizer.parameter_names import parameters_of

# Keys that portable_state adds.
_ITEMS = "hora.items"  # a dict's keys and values, as a list
_DETACHED = "hora.has_detached_groups"


def has_rank_local_state(optimizer: object) -> bool:
    """Returns whether parameters, optimizer state or residuals differ between the ranks."""
    if not isinstance(optimizer, DistributedOptimizer):
        return False
    strategy = optimizer._strategy
    return strategy.trains_apart or bool(strategy.own) or optimizer._settings.is_compressed


def portable_state(optimizer: torch.optim.Optimizer) -> Any:
    """Returns the ``state_dict`` in a form that ``load_optimizer_state`` accepts in any process.

    Some optimizers, such as Lookahead, use tuples or their parameters as keys. Plain data cannot
    have such keys, and a pickle would hold copies of the parameters.
    """
    add_state_dict_hook_tables(optimizer)
    state = optimizer.state_dict()
    indices = {id(parameter): index for index, parameter in enumerate(parameters_of(optimizer))}
    state = _encode_keys(state, indices)
    is_detached = isinstance(state, dict) and has_detached_groups(optimizer)
    return state | {_DETACHED: True} if is_detached else state


def load_optimizer_state(optimizer: torch.optim.Optimizer, saved: Any) -> None:
    """Loads a ``portable_state``, and keeps the identity of the optimizer's groups and state.

    If the script's own ``load_state_dict`` has detached the sender's groups from its inner
    optimizer, this call detaches them too, so that all ranks use the same hyperparameters.
    """
    add_state_dict_hook_tables(optimizer)
    parameters = parameters_of(optimizer)
    if is_detached := isinstance(saved, dict) and _DETACHED in saved:
        saved = {key: value for key, value in saved.items() if key != _DETACHED}
    saved = _decode_keys(saved, parameters)
    with nullcontext() if is_detached else preserving_identity(optimizer):
        optimizer.load_state_dict(saved)
    _restore_formats(optimizer, saved)


def _encode_keys(value: Any, indices: dict[int, int]) -> Any:
    """Lists the items of each dict that has a tuple or a parameter as a key."""
    if not isinstance(value, dict):
        return value
    items = {key: _encode_keys(item, indices) for key, item in value.items()}
    if any(isinstance(key, tuple) or id(key) in indices for key in items):
        entries = ((indices.get(id(key)), key, item) for key, item in items.items())
        return {_ITEMS: [(i, key if i is None else None, item) for i, key, item in entries]}
    return _original_if_equal(value, items)


def _decode_keys(value: Any, parameters: list[torch.Tensor]) -> Any:
    if not isinstance(value, dict):
        return value
    if _ITEMS in value:
        return {
            key if index is None else parameters[index]: _decode_keys(item, parameters)
            for index, key, item in value[_ITEMS]
        }
    return _original_if_equal(value, {key: _decode_keys(x, parameters) for key, x in value.items()})


def _original_if_equal(original: dict[Any, Any], converted: dict[Any, Any]) -> dict[Any, Any]:
    """Keeps the class of a dict that has needed no conversion."""
    return original if all(original[key] is item for key, item in converted.items()) else converted


def _restore_formats(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    """Undoes the cast to the parameter's dtype that ``load_state_dict`` applies to tensors.

    It also gives them the parameter's strides, which serialization drops and fused optimizers need.
    """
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
