"""Completes the state of an optimizer that Keras 3 has loaded."""

from __future__ import annotations

from typing import Any

import keras

from hora.frameworks.gradients import variable_id
from hora.keras.accumulation import accumulators_of, parts_of


def restore_optimizer(model: Any, filepath: Any, needs_accumulators: bool) -> Any:
    """Returns the optimizer of a loaded model with its saved state. It may be a new object."""
    optimizer = model.optimizer
    if not isinstance(optimizer, keras.optimizers.Optimizer) or not optimizer.built:
        return optimizer
    if str(filepath).endswith((".h5", ".hdf5")):
        # Keras builds the optimizer of an HDF5 file without the variables of the model's layers,
        # so it drops their state and cannot train them.
        values = _read_hdf5(filepath)
        optimizer = _unbuilt_copy(optimizer)
        if len(values) > len(optimizer.variables):
            optimizer.build(model.trainable_variables)
        optimizer.load_own_variables({str(index): value for index, value in enumerate(values)})
    if needs_accumulators and optimizer.built:
        optimizer = _with_accumulators(optimizer)
    return optimizer


def replace_optimizer(model: Any, optimizer: Any) -> None:
    """Sets the optimizer with which the model trains, and whose config it saves."""
    model.optimizer = optimizer
    if isinstance(model, keras.Model):
        model._compile_config.config["optimizer"] = optimizer


def _read_hdf5(filepath: Any) -> list[Any]:
    import h5py  # Keras does not require it.
    from keras.src.legacy.saving.legacy_h5_format import load_optimizer_weights_from_hdf5_group
    from keras.src.utils.file_utils import File

    with File(str(filepath), "rb") as stream, h5py.File(stream, "r") as file:
        return [value[()] for value in load_optimizer_weights_from_hdf5_group(file)]


def _with_accumulators(optimizer: Any) -> Any:
    """Returns a copy that has accumulators, at the positions where Keras saves and loads them."""
    copy = _unbuilt_copy(optimizer)
    lacking = [part for part in parts_of(copy) if not part.gradient_accumulation_steps]
    if not lacking:
        return optimizer
    for part in lacking:
        part.gradient_accumulation_steps = 2  # Any number makes Keras create accumulators.
    copy.build(optimizer._trainable_variables)
    for part in lacking:
        part.gradient_accumulation_steps = None
    added = {variable_id(each) for part in lacking for each in accumulators_of(part)}
    targets = [each for each in copy.variables if variable_id(each) not in added]
    for target, source in zip(targets, optimizer.variables, strict=True):
        target.assign(source.value)
    return copy


def _unbuilt_copy(optimizer: Any) -> Any:
    return type(optimizer).from_config(optimizer.get_config())
