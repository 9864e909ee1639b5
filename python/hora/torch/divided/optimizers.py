"""The interface from divided calls to hora's optimizers.

No other module of ``divided`` imports the optimizer, which ``.importlinter`` enforces. Nothing here
communicates, except for ``allreduce_max`` and the comparison of replicas.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

import torch

from hora.torch.optimizer import activity
from hora.torch.optimizer.backward.passes import (
    abandon_pass,
    all_passes,
    reporting_late_error,
    wait_for_gpu_hooks,
)
from hora.torch.optimizer.backward.running_statistics import STATISTICS, Packs, statistics_of
from hora.torch.optimizer.backward.weak_model import WeakModel
from hora.torch.optimizer.no_sync import is_in_no_sync
from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters
from hora.torch.optimizer.replica_check import (
    DIVIDED_CALL_REMEDY,
    allreduce_max,
    digest_of,
    divided_models,
    exceeds_rounding,
    is_comparison_due,
)

__all__ = [
    "DIVIDED_CALL_REMEDY",
    "STATISTICS",
    "Packs",
    "WrappedModel",
    "abandon_pass",
    "allreduce_max",
    "digest_of",
    "discard_gradients",
    "divided_models",
    "exceeds_rounding",
    "has_wrapped_loader",
    "held_parameters",
    "hooked_parameters",
    "is_comparison_due",
    "is_in_no_sync",
    "on_backward",
    "on_step",
    "other_parameters",
    "parameters_of",
    "rank_weights",
    "reporting_late_error",
    "statistics_of",
    "unhooked",
    "wait_for_gpu_hooks",
    "weights_set",
    "wrapped_models",
]


class WrappedModel(NamedTuple):
    """A model that the script has passed to ``wrap_optimizer``."""

    number: int  # of the optimizer; equal on all ranks
    model: WeakModel
    has_all_ranks: bool  # the optimizer reduces over all ranks
    averages_statistics: bool  # each step averages the running statistics over all ranks


def wrapped_models() -> list[WrappedModel]:
    """Returns the model of each wrapped optimizer."""
    return [
        WrappedModel(
            each.reducer.number,
            each.model,
            not each.reducer.set_id,
            bool(each.statistics.layers) and not each.reducer.set_id,
        )
        for each in all_passes()
        if each.model is not None
    ]


def hooked_parameters(*, of_all_ranks: bool = False) -> set[int]:
    """Returns the ``id`` of each parameter that an optimizer reduces, or does so over all ranks."""
    return GradientReducer.hooked_parameters(0 if of_all_ranks else None)


def unhooked(leaves: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the distinct leaves that no optimizer of all ranks holds."""
    ids = set(map(id, leaves))
    for each in TrackedParameters.instances:
        if ids and not (each.is_suspended or each.set_id):
            ids = ids - each.ids
    return list({id(each): each for each in leaves if id(each) in ids}.values()) if ids else []


def other_parameters(leaves: Collection[int], reached: Collection[int] | None) -> set[int]:
    """Returns the ``id`` of each parameter that a wrapped optimizer reduces without holding it.

    An optimizer reduces the other parameters of its model if a pass reaches it. ``reached`` has the
    keys of such optimizers, from ``on_backward``. If it is None, those count that hold a parameter
    whose ``id`` is in ``leaves``.
    """
    found: set[int] = set()
    for each in all_passes():
        others, reducer = each.extra.other_parameters, each.reducer
        if not others or reducer.set_id or reducer.is_suspended:
            continue
        if reached is None:
            is_reached = any(map(leaves.__contains__, map(id, reducer.parameters)))
        else:
            is_reached = id(reducer) in reached
        if is_reached:
            found.update(map(id, others.values()))
    return found


def held_parameters() -> dict[tuple[int, int], torch.Tensor]:
    """Returns the parameters of the wrapped optimizers, by keys that are equal on all ranks."""
    return {
        (each.reducer.number, index): parameter
        for each in all_passes()
        for index, parameter in enumerate(each.reducer.parameters)
    }


def discard_gradients() -> None:
    """Frees the gradients of the wrapped optimizers of all ranks. All ranks must call it."""
    for each in all_passes():
        if not (each.reducer.set_id or each.reducer.is_suspended):
            each.discard_gradients()


def rank_weights() -> list[tuple[float, list[torch.Tensor]]]:
    """Returns this rank's weight and the parameters of each weighted optimizer of all ranks."""
    instances = TrackedParameters.instances
    return [(x.weight, x.parameters) for x in instances if x.weight is not None and not x.set_id]


def weights_set() -> int:
    """Returns how often an optimizer of all ranks has got a weight on this rank."""
    return TrackedParameters.weights_set


def has_wrapped_loader() -> bool:
    """Returns whether an optimizer trains on the parts of ``wrap_loader``."""
    return any(each.has_loader for each in TrackedParameters.instances)


def on_backward(observer: Callable[[int], None]) -> None:
    """Calls ``observer`` with the key of each optimizer that a backward pass has reached."""
    activity.observers.append(lambda reducer, is_step: None if is_step else observer(id(reducer)))


def on_step(observer: Callable[[bool], None]) -> None:
    """Calls ``observer`` in each step of an optimizer, with whether all ranks take that step."""
    activity.observers.append(
        lambda reducer, is_step: observer(not reducer.set_id) if is_step else None
    )
