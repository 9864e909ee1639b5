"""Parameter names, which match gradients across ranks and appear in error messages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch

from hora.errors import UsageError


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Returns all parameters in the order of ``param_groups``."""
    return [parameter for group in optimizer.param_groups for parameter in parameters_in(group)]


def distinct_parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Like ``parameters_of``, but returns a parameter only once if a group lists it repeatedly."""
    return list({id(parameter): parameter for parameter in parameters_of(optimizer)}.values())


def parameters_in(group: dict[str, Any]) -> list[torch.Tensor]:
    """Returns the parameters of a group. Never starts a reduction; see ``GuardedParameters``."""
    parameters: list[torch.Tensor] = group["params"]
    return getattr(parameters, "original", parameters)


def default_names(optimizer: torch.optim.Optimizer) -> list[str]:
    """Names the ``distinct_parameters``: by ``param_names``, or else "group0.param0" etc."""
    names: dict[int, str] = {}
    for number, group in enumerate(optimizer.param_groups):
        param_names = group.get("param_names")
        for index, parameter in enumerate(parameters_in(group)):
            name = param_names[index] if param_names else f"group{number}.param{index}"
            names.setdefault(id(parameter), name)
    return list(names.values())


def names_from_pairs(
    parameters: list[torch.Tensor], named_parameters: Iterable[tuple[str, torch.Tensor]]
) -> list[str]:
    """Returns the name of each parameter. Raises ``UsageError`` if ``named_parameters`` lacks one.

    Extra pairs are allowed, because an optimizer may hold only a part of a model.
    """
    pairs = list(named_parameters)
    for pair in pairs:
        is_pair = isinstance(pair, tuple) and len(pair) == 2
        if not (is_pair and isinstance(pair[0], str) and isinstance(pair[1], torch.Tensor)):
            raise UsageError(
                "named_parameters takes (name, parameter) pairs, such as model.named_parameters(), "
                f"not {type(pair).__name__}"
            )
    counts = Counter(name for name, _ in pairs)
    repeated = sorted(name for name, count in counts.items() if count > 1)
    if repeated:
        raise UsageError(f"named_parameters has these names more than once: {', '.join(repeated)}")
    name_of = {id(parameter): name for name, parameter in pairs}
    unnamed = [tuple(p.shape) for p in parameters if id(p) not in name_of]
    if unnamed:
        raise UsageError(
            f"named_parameters does not name {len(unnamed)} of the optimizer's {len(parameters)} "
            f"parameters (of shapes {', '.join(map(str, unnamed[:8]))}); it names "
            f"{', '.join(name for name, _ in pairs[:8]) or 'nothing'}"
        )
    return [name_of[id(parameter)] for parameter in parameters]
