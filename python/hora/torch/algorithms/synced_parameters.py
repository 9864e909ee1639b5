"""What all ranks had after their last exchange, from which each one then trains on."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Any, NamedTuple

import torch

from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_
from hora.torch.optimizer.reducer.reducer import GradientReducer

__all__ = ["Exchange", "MakeOptimizer", "SharedParameters"]

MakeOptimizer = Callable[[Iterable[torch.Tensor]], torch.optim.Optimizer]


class _Change(NamedTuple):
    """A parameter's since the last exchange; after this one that of all ranks."""

    parameter: torch.Tensor
    shared: torch.Tensor  # what it was then
    change: torch.Tensor
    before: torch.Tensor | None  # the parameter, if steps go on meanwhile


class Exchange(NamedTuple):
    """One that is under way."""

    wait: Callable[[], None]
    changes: list[_Change]


class SharedParameters:
    """Owns a copy of the parameters, the same on all ranks, and the outer optimizer that steps it.

    With rank i's parameters xᵢ and the copy x̄, an exchange averages Δᵢ = x̄ − xᵢ. It takes the
    mean from x̄, or lets the outer optimizer step on it as a gradient. Then xᵢ becomes x̄, plus
    what this rank has learnt meanwhile.
    """

    def __init__(self, reducer: GradientReducer, make_outer: MakeOptimizer | None) -> None:
        self._reducer = reducer
        self._make_outer = make_outer
        self._outer: torch.optim.Optimizer | None = None
        self._copies: dict[torch.Tensor, torch.Tensor] = {}  # by parameter

    def follow(self) -> None:
        """Copies parameters that are new, before a step; the outer optimizer then begins anew."""
        parameters, known = self._reducer.parameters, self._copies
        if any(p.requires_grad and p not in known for p in parameters):
            wanted = [p for p in parameters if p.requires_grad or p in known]
            self._copies = {p: known[p] if p in known else p.detach().clone() for p in wanted}
            self._outer = None

    def forget_others(self) -> None:
        """Keeps copies only of parameters that the optimizer still has."""
        self._copies = {p: self._copies[p] for p in self._reducer.parameters if p in self._copies}
        self._outer = None

    def begin(
        self, part: slice, weight: float | None, *, keeps_training: bool, exact: bool = False
    ) -> Exchange:
        """Starts to average the changes of a part of the parameters, which are sorted by name."""
        changes: list[_Change] = []
        named = [pair for pair in self._reducer.named_parameters() if pair[1] in self._copies]

        def changed() -> Iterator[tuple[str, torch.Tensor]]:
            for name, parameter in sorted(named, key=itemgetter(0))[part]:
                now, shared = parameter.detach(), self._copies[parameter]
                before = now.clone() if keeps_training else None
                changes.append(_Change(now, shared, shared - now, before))
                yield name, changes[-1].change

        return Exchange(self._reducer.start_combining(changed(), weight, exact), changes)

    def end(self, exchange: Exchange, *, plainly: bool = False) -> None:
        """Waits, and gives this rank what all have learnt; ``plainly``: without outer optimizer."""
        exchange.wait()
        if self._make_outer is None or plainly:
            for _, shared, change, _ in exchange.changes:
                shared.sub_(change)
        else:
            self._outer = self._outer or self._make_outer(self._copies.values())
            for _, shared, change, _ in exchange.changes:
                shared.grad = change
            self._outer.step()
            self._outer.zero_grad()
        for parameter, shared, _, before in exchange.changes:
            if before is None:
                parameter.copy_(shared)
            else:
                parameter.add_(shared - before)

    def average_frozen(self, process_set: ProcessSet) -> None:
        """Exchanges leave out what is frozen by now, but may have been trained before."""
        for parameter in sorted(self._copies, key=self._reducer.names_by_parameter.__getitem__):
            if not parameter.requires_grad:
                shared = self._copies[parameter]
                shared.sub_(allreduce_(shared - parameter, process_set=process_set))
                parameter.copy_(shared)

    def state_dict(self) -> dict[str, Any]:
        """The copies by name, and the outer optimizer's state."""
        names = self._reducer.names_by_parameter
        copies = {names[parameter]: shared for parameter, shared in self._copies.items()}
        return {"shared": copies, "outer": self._outer and self._outer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes that up, for parameters of the same names."""
        parameters = dict(zip(self._reducer.names, self._reducer.parameters, strict=True))
        self._copies = {
            parameters[name]: shared.to(parameters[name].device, copy=True)
            for name, shared in state["shared"].items()
        }
        self._outer = None
        if state["outer"] and self._make_outer is not None:
            self._outer = self._make_outer(self._copies.values())
            self._outer.load_state_dict(copy.deepcopy(state["outer"]))
