"""Finds and broadcasts the variables of a model and its optimizer, in Keras 3 and Keras 2."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy

from hora import arrays, runtime
from hora._internal.script_warnings import warn
from hora.core.ops import Average, Max, Sum
from hora.errors import DivergenceWarning
from hora.frameworks.gradients import path_of, variable_id
from hora.frameworks.replica_check import find_difference
from hora.keras import accumulation
from hora.keras.distribution import distribution_of, innermost
from hora.process_sets import global_process_set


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


@contextlib.contextmanager
def keeping_partial_sums(optimizer: Any) -> Iterator[None]:
    """Excludes accumulated gradients from a broadcast, if this rank is in the root's pass."""
    counts = accumulation.pass_counts(optimizer)
    own = [(each, value_of(each)) for each in accumulation.accumulators_of(optimizer)]
    yield
    if accumulation.pass_counts(optimizer) == counts:
        for variable, value in own:
            variable.assign(value)


def average_partial_sums(model: Any, optimizer: Any) -> None:
    """Replaces accumulated gradients with their average, which leaves the next update the same.

    Afterward no gradient is lost with a rank. Collective.
    """
    distribution = distribution_of(optimizer)
    identities = set(map(variable_id, accumulation.accumulators_of(optimizer)))
    if not identities or distribution is None or distribution.options.op not in (Average, Sum):
        return
    process_set = distribution.options.process_set
    sums = [v for v in split_variables(model, optimizer)[0] if variable_id(v) in identities]
    if not sums or not process_set.included():
        return
    options: dict[str, Any] = {"name": "hora.partial_sums", "process_set": process_set}
    if arrays.allreduce(int(accumulation.has_partial_sums(optimizer)), op=Max, **options):
        averages = arrays.grouped_allreduce(map(value_of, sums), **options)
        for variable, average in zip(sums, averages, strict=True):
            variable.assign(average)


@contextlib.contextmanager
def updating_layers(model: Any) -> Iterator[None]:
    """Updates layers such as ``Normalization``, which copy their weights into constants."""
    layers = [
        layer
        for layer in model._flatten_layers()
        if hasattr(layer, "finalize_state") and not _has_table(layer)
    ]
    before = [layer.get_weights() for layer in layers]
    yield
    changed = [
        layer
        for layer, weights in zip(layers, before, strict=True)
        if not all(map(numpy.array_equal, weights, layer.get_weights()))
    ]
    for layer in changed:
        layer.finalize_state()
    if changed:
        _discard_compiled_steps(model)


def warn_of_different_tables(model: Any) -> None:
    """Compares vocabularies and bin boundaries, which a broadcast of weights omits. Collective."""

    def contents(layer: Any) -> Any:
        if hasattr(layer, "get_vocabulary"):
            return numpy.frombuffer(repr([*map(str, layer.get_vocabulary())]).encode(), numpy.uint8)
        return numpy.array([] if layer.bin_boundaries is None else layer.bin_boundaries, "float64")

    layers = [layer for layer in model._flatten_layers() if _has_table(layer)]
    names = [layer.name for layer in layers]
    tables = list(map(contents, layers))
    if layers and (difference := find_difference(names, tables, global_process_set)):
        warn(
            f"the ranks encode their inputs differently: {difference}. A vocabulary or a list of "
            "bin boundaries is not a weight, so it is not broadcast. Call adapt with the same data "
            "on all ranks, or pass the same values to the layer's constructor",
            DivergenceWarning,
        )


def value_of(variable: Any) -> Any:
    """Returns a copy of the variable's value as a NumPy array."""
    return numpy.array(variable.numpy())


def _has_table(layer: Any) -> bool:
    return hasattr(layer, "get_vocabulary") or hasattr(layer, "bin_boundaries")


def _discard_compiled_steps(model: Any) -> None:
    if jax := sys.modules.get("jax"):
        jax.clear_caches()
    for kind in ("train", "test", "predict"):
        if getattr(model, f"{kind}_function", None) is not None:
            getattr(model, f"make_{kind}_function")(force=True)


def _is_slot_of(slot: Any, path: str) -> bool:
    """Returns whether an optimizer's variable belongs to the weight with this path."""
    name = path_of(slot)
    return f"/{path}/" in f"/{name}/" or f"/{path.replace('/', '_')}_" in f"/{name}"
