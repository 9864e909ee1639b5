"""Decides which nodes each result of a divided call must reach on all ranks."""

from __future__ import annotations

import functools
import operator
from collections.abc import Sequence

import torch

from hora.torch.divided import optimizers
from hora.torch.divided.gradients.crossings import Crossing, Exit
from hora.torch.divided.gradients.reach import HAS_GRAD, PARAMETER, bit_of
from hora.torch.objects import allgather_object
from hora.torch.operations.autograd import graph_nodes

_BITS_PER_NUMBER = 48  # float64 represents them exactly


class Ties:
    """The crossings inside one call, with their tokens."""

    def __init__(self) -> None:
        self._crossings: list[tuple[Crossing, torch.Tensor]] = []
        self.total_sources: list[Sequence[torch.Tensor]] = []  # of each batch_sum or batch_mean

    def add_entry(self, crossing: Crossing, token: torch.Tensor) -> None:
        """Adds the node of the arguments."""
        self._crossings.append((crossing, token))

    def add_total(
        self, crossing: Exit, token: torch.Tensor, sources: Sequence[torch.Tensor]
    ) -> None:
        """Adds the node of a sum or a mean."""
        self._crossings.append((crossing, token))
        self.total_sources.append(sources)

    def encode(self, masks: Sequence[int]) -> list[float]:
        """Returns numbers that represent the masks of the results, followed by those of totals."""
        return [(x >> shift) % (1 << _BITS_PER_NUMBER) for x in masks for shift in self._shifts()]

    def decode(self, columns: Sequence[Sequence[float]]) -> list[set[int]]:
        """Returns the distinct masks of the ranks, given each number of ``encode`` from all."""
        shifts = self._shifts()
        if len(shifts) == 1:
            return [set(map(int, set(each))) for each in columns]
        groups = (columns[i : i + len(shifts)] for i in range(0, len(columns), len(shifts)))
        return [
            {sum(int(x) << y for x, y in zip(each, shifts, strict=True)) for each in numbers}
            for numbers in (set(zip(*group, strict=True)) for group in groups)
        ]

    def resolve(
        self, masks: Sequence[set[int]], are_equal: Sequence[bool]
    ) -> list[list[torch.Tensor] | None]:
        """Returns the tokens for each result, or None if it has no gradient on any rank.

        ``are_equal`` says whether all ranks pass the same gradient to a result's sources. A total
        that only such results use needs no communication in the backward pass.
        """
        unions = [functools.reduce(operator.or_, each) for each in masks]
        if not self._crossings:
            return [[] if each & HAS_GRAD else None for each in unions]
        results, of_totals = unions[: len(are_equal)], unions[len(are_equal) :]
        totals = [each for each, _ in self._crossings if isinstance(each, Exit)]
        unequal = [x for x, is_equal in zip(results, are_equal, strict=True) if not is_equal]
        used_by_parts = functools.reduce(operator.or_, [*unequal, *of_totals], 0)
        for total in totals:
            total.averages = bool(used_by_parts & bit_of(total))
        tokens: list[list[torch.Tensor] | None] = []
        for mask in results:
            closure = mask
            for total, inner in reversed(list(zip(totals, of_totals, strict=True))):
                closure |= inner if closure & bit_of(total) else 0
            reached = [token for each, token in self._crossings if closure & bit_of(each)]
            tokens.append(reached if mask & HAS_GRAD else None)
        return tokens

    def _shifts(self) -> range:
        return range(0, len(self._crossings) + PARAMETER.bit_length(), _BITS_PER_NUMBER)


def lacks_parameter(masks: set[int]) -> bool:
    """Returns whether a result reaches a parameter on some ranks only."""
    return len({each & PARAMETER for each in masks}) > 1


def parameter_token(name: str, sources: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Returns a token of a parameter that any rank reaches, if an optimizer holds one. Collective.

    With it, the backward pass of a rank whose result is a constant also takes part in the average.
    """
    held = optimizers.held_parameters()
    keys = {id(parameter): (parameter.numel(), *key) for key, parameter in held.items()}
    nodes = graph_nodes(each.grad_fn for each in sources if each.grad_fn is not None)
    reached = [keys.get(id(getattr(node, "variable", None))) for node in nodes]
    smallest = min(filter(None, reached), default=None)  # it is unlikely to have sparse gradients
    chosen = min(filter(None, allgather_object(smallest, name)), default=None)
    return [] if chosen is None else [held[chosen[1:]].reshape(-1)[:0].clone()]
