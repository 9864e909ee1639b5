"""Finds and broadcasts the variables of a model and its optimizer, in Keras 3 and Keras 2."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy

from hora import arrays, runtime
from hora.gradients import variable_id
from hora.keras.distribution import distribution_of, innermost, path_of


def build_optimizer(optimizer: Any, model: Any) -> None:
    """Creates the optimizer's variables if necessary, so that all ranks have the same ones."""
    inner = innermost(optimizer)
    if hasattr(inner, "_create_all_weights"):  # a legacy optimizer of Keras 2
        inner._create_all_weights(model.trainable_variables)
    elif not getattr(optimizer, "built", False) and not getattr(inner, "_built", False):
        optimizer.build(model.trainable_variables)


def split_variables(
    model: Any, optimizer: Any, local_variables: Iterable[Any] = ()
) -> tuple[list[Any], list[Any]]:
    """Returns the variables that must be equal on all ranks, and those that are local.

    Neither list has the state of random layers, which keeps the seed of each rank.
    """
    weights = [each for each in model.weights if hasattr(each, "assign")]
    local_ids = set(map(variable_id, local_variables))
    if distribution := distribution_of(optimizer):
        flags = zip(weights, distribution.are_local(weights), strict=True)
        local_ids.update(variable_id(weight) for weight, is_local in flags if is_local)
    paths = [path_of(each) for each in weights if variable_id(each) in local_ids]
    slots = getattr(optimizer, "variables", [])
    slots = slots() if callable(slots) else slots
    local_ids.update(
        variable_id(slot) for slot in slots if any(_is_slot_of(slot, path) for path in paths)
    )
    variables = [*weights, *slots]
    local = [each for each in variables if variable_id(each) in local_ids]
    return [each for each in variables if variable_id(each) not in local_ids], local


def broadcast_variables(variables: Sequence[Any], root_rank: int) -> None:
    """Assigns the values that the variables have on ``root_rank``."""
    for index, variable in enumerate(variables):
        value = arrays.broadcast(value_of(variable), root_rank, name=f"variable.{index}")
        if runtime.rank() != root_rank:
            variable.assign(value)


def value_of(variable: Any) -> Any:
    """Returns a copy of the variable's value as a NumPy array."""
    return numpy.array(variable.numpy())


def _is_slot_of(slot: Any, path: str) -> bool:
    """Returns whether an optimizer's variable belongs to the weight with this path."""
    name = path_of(slot)
    return f"/{path}/" in f"/{name}/" or f"/{path.replace('/', '_')}_" in f"/{name}"
