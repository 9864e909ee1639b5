"""Identifies the parameters that a divided function reaches, but that hora has no name for."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import torch

from hora.torch.divided.checks.inventory import TENSORS_IN_FIRST_CALL, TENSORS_PER_CALL, every_nth
from hora.torch.divided.checks.state_sample import (
    SEED_TRIAL,
    STRICT,
    TRIAL,
    StateSample,
    with_parameter_remedy,
)
from hora.torch.divided.optimizers import digest_of


class _Group(NamedTuple):
    """The parameters that one call has reached first."""

    key: str  # the number of that call, and their shapes
    size: int
    were_equal: set[bool]  # the results of that call's comparisons


class _Entry(NamedTuple):
    parameter: weakref.ref[torch.Tensor]
    group: _Group
    position: int


class UnnamedParameters:
    """Identifies a parameter by its position among those that a call has reached first.

    The ranks' rows may select different experts of the same shape. Later calls therefore compare
    these parameters only if they were all equal in that first call. Not thread-safe.
    """

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}  # by the ID of the parameter

    def add_to(
        self, sample: StateSample, parameters: Sequence[torch.Tensor], *, is_whole_model: bool
    ) -> None:
        """Adds the new parameters, and some of the others.

        Args:
            sample: That of the running call.
            parameters: Those that the call has reached on this rank.
            is_whole_model: The call has no other parameters. If all are new, and the ranks have no
                matrix in common, the ranks have then created different models.
        """
        new, due = [], []
        for parameter in parameters:
            entry = self._entries.get(id(parameter))
            if entry is None or entry.parameter() is not parameter:
                new.append(parameter)
            elif entry.group.were_equal == {True}:
                size = entry.group.size
                if entry.position in range(size)[every_nth(size, TENSORS_PER_CALL, sample.number)]:
                    due.append((parameter, entry.group, entry.position))
        for each in due[:TENSORS_PER_CALL]:
            _add(sample, *each, STRICT)
        if not new:
            return
        key = f"call {sample.number} {digest_of(str(each.shape) for each in new)}"
        group = _Group(key, min(len(new), TENSORS_IN_FIRST_CALL), set())
        self._entries = {x: y for x, y in self._entries.items() if y.parameter() is not None}
        self._entries |= {id(x): _Entry(weakref.ref(x), group, i) for i, x in enumerate(new)}
        is_new_model = is_whole_model and len(new) == len(parameters)
        for position, parameter in enumerate(new[: group.size]):
            rule = SEED_TRIAL if is_new_model and parameter.ndim > 1 else TRIAL
            sample.listen(_add(sample, parameter, group, position, rule), group.were_equal.add)


def _add(
    sample: StateSample, parameter: torch.Tensor, group: _Group, position: int, rule: int
) -> float:
    subject = f"a parameter of shape {list(parameter.shape)} that the function reads"
    describe = partial(with_parameter_remedy, subject)
    return sample.add(f"{group.key} {position}", parameter, describe, rule)
