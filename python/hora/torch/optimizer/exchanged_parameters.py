"""What a script has exchanged, added or removed inside an optimizer that is wrapped already."""

from __future__ import annotations

import torch

from hora.torch.optimizer.parameter_names import parameters_of
from hora.torch.optimizer.reducer.reducer import GradientReducer

__all__ = ["exchange_parameters"]


def exchange_parameters(
    reducer: GradientReducer, optimizer: torch.optim.Optimizer
) -> tuple[list[int], list[torch.Tensor]]:
    """Puts new parameters in the places of those that are gone.

    Returns these places, and the new parameters for which there was none.
    """
    if reducer.matches(optimizer.param_groups):
        return [], []
    before, now = reducer.parameters, parameters_of(optimizer)
    known, wanted = set(map(id, before)), set(map(id, now))
    new = [parameter for parameter in now if id(parameter) not in known]
    places = []
    for place, parameter in enumerate(before):
        if id(parameter) not in wanted and (new or parameter.requires_grad):
            reducer.replace(place, new.pop(0) if new else torch.empty(0))
            places.append(place)
    reducer.register_hooks()
    return places, new
