"""The ``groups`` argument: gradients that are reduced as one operation."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise

import torch

from hora._internal.script_warnings import warn
from hora.errors import UsageError

Groups = int | Sequence[Sequence[torch.Tensor]] | None


def resolve_groups(groups: Groups, num_groups: int) -> Groups:
    """Returns ``groups``, or the deprecated ``num_groups`` if ``groups`` is None."""
    if not num_groups:
        return groups
    warn(
        "num_groups has been replaced by groups, which takes the same number",
        DeprecationWarning,
    )
    return num_groups if groups is None else groups


def group_indices(groups: Groups, parameters: list[torch.Tensor]) -> list[list[int]]:
    """Returns the groups of two or more parameters, as indices into ``parameters``.

    An integer splits the parameters that require grad into that many consecutive groups, whose
    sizes differ by at most one. With lists, unlisted parameters are reduced separately, and
    parameters that the optimizer lacks are ignored, as in Horovod.
    """
    if groups is None:
        return []
    if isinstance(groups, int) and not isinstance(groups, bool):
        return _split_evenly(groups, parameters)
    position = {id(parameter): index for index, parameter in enumerate(parameters)}
    seen: set[int] = set()
    result: list[list[int]] = []
    for number, group in enumerate(groups if isinstance(groups, Iterable) else [None]):
        if isinstance(group, (str, torch.Tensor)) or not isinstance(group, Iterable):
            shown = f"={groups!r}" if isinstance(groups, (float, bool, str)) else ""
            raise UsageError(
                f"groups{shown} must be a positive integer or a list of lists of parameters"
            )
        result.append([])
        for member in group:
            if not isinstance(member, torch.Tensor):
                raise UsageError(
                    f"groups[{number}] holds a {type(member).__name__}, not a parameter"
                )
            index = position.get(id(member))
            if index is None:
                continue
            if index in seen:
                raise UsageError(
                    f"a parameter of shape {tuple(member.shape)} is in groups twice; it can only "
                    "be reduced with one group"
                )
            seen.add(index)
            result[-1].append(index)
    return [group for group in result if len(group) > 1]


def _split_evenly(count: int, parameters: list[torch.Tensor]) -> list[list[int]]:
    if count < 1:
        raise UsageError(f"groups={count} must be a positive integer")
    trainable = [index for index, p in enumerate(parameters) if p.requires_grad]
    size, remainder = divmod(len(trainable), count)
    ends = [size * number + min(number, remainder) for number in range(count + 1)]
    return [trainable[start:end] for start, end in pairwise(ends) if end - start > 1]
