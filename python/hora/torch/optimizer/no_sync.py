"""Finds the parameters whose optimizers are inside ``no_sync()``."""

from __future__ import annotations

from hora.torch.optimizer.backward.passes import all_passes
from hora.torch.optimizer.reducer.tracked_parameters import TrackedParameters


def is_in_no_sync() -> bool:
    """Returns whether the script is inside ``no_sync()`` of any optimizer."""
    is_local = any(each.is_local for each in all_passes())
    return is_local or any(each.is_in_no_sync for each in TrackedParameters.instances)


def parameters_in_no_sync() -> set[int]:
    """Returns the ``id`` of each parameter whose gradients the script wants to stay local."""
    groups = [each.parameters for each in TrackedParameters.instances if each.is_in_no_sync]
    for each in all_passes():
        if each.is_local:
            groups += [each.reducer.parameters, list(each.extra.other_parameters.values())]
    return {id(parameter) for group in groups for parameter in group}
