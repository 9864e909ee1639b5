"""The parameters as of the last exchange of local SGD, which are the same on all ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any

import torch

from hora.errors import HoraError
from hora.torch.algorithms.tensor_values import real_view
from hora.torch.operations.allreduces import allreduce_
from hora.torch.operations.checksums import checksum
from hora.torch.optimizer.nested_optimizers import preserving_identity
from hora.torch.optimizer.optimizer_settings import OptimizerSettings
from hora.torch.optimizer.reducer.reducer import GradientReducer
from hora.torch.optimizer.replica_check import allreduce_max

MakeOptimizer = Callable[[Iterable[torch.Tensor]], torch.optim.Optimizer]

# When the script overwrote a parameter, relative to the start of that parameter's exchange.
_BEFORE_EXCHANGE = 1
_DURING_EXCHANGE = 2


class SyncedParameters:
    """Owns the synchronized copy of the parameters and the outer optimizer that updates it.

    With rank i's parameters xᵢ and the copy x̄, an exchange averages Δᵢ = x̄ − xᵢ. The mean is
    subtracted from x̄, or passed to the outer optimizer as a gradient. Then xᵢ becomes x̄ plus the
    local updates made during the exchange.

    An outer optimizer or a codec would distort a jump in xᵢ, such as loaded weights. With either
    of them, a parameter counts as *overwritten* if its distance from x̄ more than doubles between
    two steps. It then replaces x̄ on its rank, and the next exchange averages x̄ exactly. Smaller
    changes, such as those of ``clamp_``, are part of Δᵢ.
    """

    def __init__(
        self,
        reducer: GradientReducer,
        make_outer: MakeOptimizer | None,
        settings: OptimizerSettings,
    ) -> None:
        self._reducer = reducer
        self._make_outer = make_outer
        self._process_set = settings.process_set
        is_lossy = settings.is_compressed or settings.compression == "auto"
        self._detects_overwrites = make_outer is not None or is_lossy
        self._outer: torch.optim.Optimizer | None = None
        self._copies: dict[torch.Tensor, torch.Tensor] = {}
        self._deltas: dict[torch.Tensor, torch.Tensor] = {}  # in flight; the mean after waiting
        self._waits: dict[torch.Tensor, Callable[[], None]] = {}  # idempotent waits for the deltas
        self._before: dict[torch.Tensor, torch.Tensor] = {}  # xᵢ when an overlapped exchange began
        self._distances: dict[torch.Tensor, float] = {}  # max |xᵢ − x̄| after the last step
        self._overwritten: dict[torch.Tensor, int] = {}

    def track_new(self) -> None:
        """Copies new parameters before a step. If there are any, resets the outer optimizer."""
        parameters = self._reducer.parameters
        known = self._copies
        if any(p.requires_grad and p not in known for p in parameters):
            wanted = [p for p in parameters if p.requires_grad or p in known]
            self._copies = {p: known[p] if p in known else p.detach().clone() for p in wanted}
            self._outer = None

    def drop_removed(self) -> None:
        """Drops the state of parameters that the optimizer no longer has."""
        self._wait_for_all()
        kept = self._reducer.names_by_parameter
        states = self._copies, self._deltas, self._before, self._distances, self._overwritten
        for state in states:
            for parameter in [parameter for parameter in state if parameter not in kept]:
                del state[parameter]
        self._outer = None

    def record_distances(self) -> None:
        """Records how far training has moved each parameter from its copy."""
        if self._detects_overwrites:
            self._distances = self._measure([p for p in self._copies if p.numel()])

    def detect_overwrites(self) -> None:
        """Finds the parameters that the script has overwritten since ``record_distances``."""
        for parameter, old in self._copies.items():
            if old.shape != parameter.shape:
                self._resize(parameter, old)
        for parameter, distance in self._measure(list(self._distances)).items():
            if not distance <= 2 * self._distances[parameter]:  # also true for NaN
                self._copies[parameter].copy_(parameter.detach())
                self._distances[parameter] = 0.0
                when = _DURING_EXCHANGE if parameter in self._deltas else _BEFORE_EXCHANGE
                self._overwritten[parameter] = when

    def start(
        self, part: slice, weight: float | None, *, keeps_training: bool, exact: bool = False
    ) -> list[str]:
        """Starts averaging the updates of a slice of the sorted parameters. Returns their names."""
        keys = {p: key for key, p in self._reducer.named_parameters() if p in self._copies}
        parameters = sorted(keys, key=keys.__getitem__)[part]

        def deltas() -> Iterator[tuple[str, torch.Tensor]]:
            for parameter in parameters:
                synced = self._copies[parameter]
                real_view(synced).nan_to_num_(0, 0, 0)  # the script may have loaded finite values
                if keeps_training:
                    self._before[parameter] = parameter.detach().clone()
                self._deltas[parameter] = synced - parameter.detach()
                yield keys[parameter], self._deltas[parameter]

        wait = cache(self._reducer.start_combining(deltas(), weight, exact))
        self._waits |= dict.fromkeys(parameters, wait)
        names = self._reducer.names_by_parameter
        return [names[parameter] for parameter in parameters]

    def finish(self, names: list[str], *, skip_outer: bool = False) -> list[str]:
        """Waits for an exchange and applies its mean update. Returns the names still tracked."""
        by_name = self._parameters_by_name()
        names = [name for name in names if by_name[name] in self._deltas]
        parameters = [by_name[name] for name in names]
        deltas = {parameter: self._deltas.pop(parameter) for parameter in parameters}
        before = {parameter: self._before.pop(parameter, None) for parameter in parameters}
        for wait in [self._waits.pop(p) for p in parameters if p in self._waits]:
            wait()
        for parameter in self._average_overwritten(parameters):
            del deltas[parameter]  # it was computed from values that the script has replaced
            before[parameter] = None
        if self._make_outer is None or skip_outer:
            for parameter, delta in deltas.items():
                self._copies[parameter].sub_(delta)
        else:
            self._outer = self._outer or self._make_outer(self._copies.values())
            for parameter, delta in deltas.items():
                self._copies[parameter].grad = delta
            self._outer.step()
            self._outer.zero_grad()
        for parameter, start in before.items():
            if start is None:
                parameter.detach().copy_(self._copies[parameter])
            else:
                parameter.detach().add_(self._copies[parameter] - start)
        return names

    def average_frozen(self) -> None:
        """Averages frozen parameters, which exchanges skip but which may have been trained."""
        frozen = [parameter for parameter in self._copies if not parameter.requires_grad]
        frozen.sort(key=self._reducer.names_by_parameter.__getitem__)
        self._average_overwritten(frozen)
        for parameter in frozen:
            synced = self._copies[parameter]
            synced.sub_(allreduce_(synced - parameter, process_set=self._process_set))
            parameter.copy_(synced)

    def copies_of(self, names: list[str]) -> list[tuple[str, torch.Tensor]]:
        """Returns the copies of the parameters with these names."""
        parameters = self._parameters_by_name()
        return [(name, self._copies[parameters[name]]) for name in names]

    def state_dict(self) -> dict[str, Any]:
        """Waits for the exchanges in flight and returns the state. "local" is rank-local."""
        for wait in self._waits.values():
            wait()
        names = self._reducer.names_by_parameter

        def by_name(state: Mapping[torch.Tensor, Any]) -> dict[str, Any]:
            return {names[parameter]: value for parameter, value in state.items()}

        return {
            "shared": by_name(self._copies),
            "outer": self._outer and self._outer.state_dict(),
            "deltas": by_name(self._deltas),
            "local": [by_name(self._before), by_name(self._distances), by_name(self._overwritten)],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Discards the exchanges in flight and loads a ``state_dict``, matching by name."""
        with suppress(HoraError):  # a peer may have failed
            self._wait_for_all()
        parameters = self._parameters_by_name()

        def tensors(saved: Mapping[str, torch.Tensor]) -> dict[torch.Tensor, torch.Tensor]:
            pairs = ((parameters[name], value) for name, value in saved.items())
            return {parameter: value.to(parameter.device, copy=True) for parameter, value in pairs}

        before, distances, overwritten = state.get("local", [{}, {}, {}])
        self._copies = tensors(state["shared"])
        self._deltas = tensors(state.get("deltas", {}))
        self._before = tensors(before)
        self._distances = {parameters[name]: value for name, value in distances.items()}
        self._overwritten = {parameters[name]: value for name, value in overwritten.items()}
        self._outer = None
        if state["outer"] and self._make_outer is not None:
            self._outer = self._make_outer(self._copies.values())
            with preserving_identity(self._outer):
                self._outer.load_state_dict(copy.deepcopy(state["outer"]))

    def _resize(self, parameter: torch.Tensor, old: torch.Tensor) -> None:
        """Gives the copy the parameter's new shape, and keeps the elements that both have."""
        self._wait_for_all()
        for state in (self._deltas, self._before, self._distances):
            state.pop(parameter, None)
        self._copies[parameter] = parameter.detach().clone()
        self._outer = None
        if old.dim() == parameter.dim():
            both = tuple(map(slice, map(min, old.shape, parameter.shape)))
            self._copies[parameter][both] = old[both]

    def _average_overwritten(self, parameters: list[torch.Tensor]) -> list[torch.Tensor]:
        """Makes the copies equal again where any rank has overwritten a parameter. Collective.

        Returns the parameters that were overwritten during their exchange.
        """
        if not (self._detects_overwrites and parameters):
            return []
        flags = []
        for parameter in parameters:
            when = self._overwritten.pop(parameter, 0)
            digest = checksum(self._copies[parameter]) if when else -1
            flags += [when, digest, -digest]
        name = f"{self._reducer.prefix}overwritten parameters"
        flags = allreduce_max(flags, self._process_set, name)
        late = []
        for index, parameter in enumerate(parameters):
            when, high, low = flags[3 * index : 3 * index + 3]
            if when == _DURING_EXCHANGE:
                self._copies[parameter].copy_(parameter.detach())
                late.append(parameter)
            if when == _DURING_EXCHANGE or high != -low:
                allreduce_(self._copies[parameter], name=name, process_set=self._process_set)
        return late

    def _measure(self, parameters: list[torch.Tensor]) -> dict[torch.Tensor, float]:
        """Returns max |xᵢ − x̄| of each parameter."""
        distances = [real_view(p.detach() - self._copies[p]).abs_().amax() for p in parameters]
        return dict(zip(parameters, map(float, distances), strict=True))

    def _wait_for_all(self) -> None:
        """Waits for every exchange in flight, then raises the first error, if any."""
        waits, self._waits = self._waits, {}
        errors = []
        for wait in set(waits.values()):
            try:
                wait()
            except HoraError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def _parameters_by_name(self) -> dict[str, torch.Tensor]:
        return dict(zip(self._reducer.names, self._reducer.parameters, strict=True))
