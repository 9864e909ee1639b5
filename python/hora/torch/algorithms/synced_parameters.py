"""The parameters as of the last exchange of local SGD, which are the same on all ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import Any, NamedTuple

import torch

from hora.process_sets import ProcessSet
from hora.torch.operations.allreduces import allreduce_
from hora.torch.optimizer.reducer.reducer import GradientReducer

MakeOptimizer = Callable[[Iterable[torch.Tensor]], torch.optim.Optimizer]


class _Update(NamedTuple):
    """A parameter's update: the local one before the exchange, and the mean after it."""

    parameter: torch.Tensor
    synced: torch.Tensor  # the parameter as of the last exchange
    delta: torch.Tensor
    before: torch.Tensor | None  # the parameter at the start, if training continues meanwhile


class Exchange(NamedTuple):
    """An exchange in flight."""

    wait: Callable[[], None]
    updates: list[_Update]


class SyncedParameters:
    """Owns the synchronized copy of the parameters and the outer optimizer that updates it.

    With rank i's parameters xᵢ and the copy x̄, an exchange averages Δᵢ = x̄ − xᵢ. The mean is
    subtracted from x̄, or passed to the outer optimizer as a gradient. Then xᵢ becomes x̄ plus the
    local updates made during the exchange.
    """

    def __init__(self, reducer: GradientReducer, make_outer: MakeOptimizer | None) -> None:
        self._reducer = reducer
        self._make_outer = make_outer
        self._outer: torch.optim.Optimizer | None = None
        self._copies: dict[torch.Tensor, torch.Tensor] = {}  # by parameter

    def track_new(self) -> None:
        """Copies new parameters before a step. If there are any, resets the outer optimizer."""
        parameters, known = self._reducer.parameters, self._copies
        if any(p.requires_grad and p not in known for p in parameters):
            wanted = [p for p in parameters if p.requires_grad or p in known]
            self._copies = {p: known[p] if p in known else p.detach().clone() for p in wanted}
            self._outer = None

    def drop_removed(self) -> None:
        """Drops the copies of parameters that the optimizer no longer has."""
        self._copies = {p: self._copies[p] for p in self._reducer.parameters if p in self._copies}
        self._outer = None

    def start(
        self, part: slice, weight: float | None, *, keeps_training: bool, exact: bool = False
    ) -> Exchange:
        """Starts averaging the updates of a slice of the parameters, sorted by name."""
        updates: list[_Update] = []
        named = [pair for pair in self._reducer.named_parameters() if pair[1] in self._copies]

        def deltas() -> Iterator[tuple[str, torch.Tensor]]:
            for name, parameter in sorted(named, key=itemgetter(0))[part]:
                current, synced = parameter.detach(), self._copies[parameter]
                before = current.clone() if keeps_training else None
                updates.append(_Update(current, synced, synced - current, before))
                yield name, updates[-1].delta

        return Exchange(self._reducer.start_combining(deltas(), weight, exact), updates)

    def finish(self, exchange: Exchange, *, skip_outer: bool = False) -> None:
        """Waits for an exchange and applies the mean update to the copy and the parameters."""
        exchange.wait()
        if self._make_outer is None or skip_outer:
            for _, synced, delta, _ in exchange.updates:
                synced.sub_(delta)
        else:
            self._outer = self._outer or self._make_outer(self._copies.values())
            for _, synced, delta, _ in exchange.updates:
                synced.grad = delta
            self._outer.step()
            self._outer.zero_grad()
        for parameter, synced, _, before in exchange.updates:
            if before is None:
                parameter.copy_(synced)
            else:
                parameter.add_(synced - before)

    def average_frozen(self, process_set: ProcessSet) -> None:
        """Averages frozen parameters, which exchanges skip but which may have been trained."""
        for parameter in sorted(self._copies, key=self._reducer.names_by_parameter.__getitem__):
            if not parameter.requires_grad:
                synced = self._copies[parameter]
                synced.sub_(allreduce_(synced - parameter, process_set=process_set))
                parameter.copy_(synced)

    def state_dict(self) -> dict[str, Any]:
        """Returns the copies by name and the outer optimizer's state."""
        names = self._reducer.names_by_parameter
        copies = {names[parameter]: synced for parameter, synced in self._copies.items()}
        return {"shared": copies, "outer": self._outer and self._outer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Loads a ``state_dict``, matching parameters by name."""
        parameters = dict(zip(self._reducer.names, self._reducer.parameters, strict=True))
        self._copies = {
            parameters[name]: synced.to(parameters[name].device, copy=True)
            for name, synced in state["shared"].items()
        }
        self._outer = None
        if state["outer"] and self._make_outer is not None:
            self._outer = self._make_outer(self._copies.values())
            self._outer.load_state_dict(copy.deepcopy(state["outer"]))
