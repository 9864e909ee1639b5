"""Identifies the parameters that a divided function reaches, but that hora has no name for.

Such a parameter is identified by its position among those that a call has found first. The ranks'
rows may select different experts of the same shape, so that call only *tries* these identities.
Later calls compare the parameters if they were all equal then.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch

from hora.core.ops import reset_count
from hora.torch.divided.optimizers import digest_of


class _Entry(NamedTuple):
    parameter: weakref.ref[torch.Tensor]
    group: int  # of ranks
    key: str | None  # None if the trial has failed


_entries: dict[int, _Entry] = {}  # by the ID of the parameter


def identify(
    parameters: Sequence[torch.Tensor], call: int
) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Returns the parameters that must be equal, and those to try, by their keys."""
    known, new = {}, []
    for parameter in parameters:
        entry = _entries.get(id(parameter))
        if entry is None or entry.parameter() is not parameter or entry.group != reset_count():
            new.append(parameter)
        elif entry.key is not None:
            known[entry.key] = parameter
    prefix = f"call {call} {digest_of(str(each.shape) for each in new)}"
    return known, {f"{prefix} {position}": each for position, each in enumerate(new)}


def record_trial(tried: Mapping[str, torch.Tensor], *, were_equal: bool) -> None:
    """Records whether all ranks had the parameters to try, with equal values."""
    for number in [x for x, y in _entries.items() if y.parameter() is None]:
        del _entries[number]
    for key, each in tried.items():
        _entries[id(each)] = _Entry(weakref.ref(each), reset_count(), key if were_equal else None)
