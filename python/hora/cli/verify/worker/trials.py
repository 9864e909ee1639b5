"""Runs a divided function in this process alone, without an effect on the script."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy
import torch

from hora.cli.verify.worker.replay import Replay
from hora.cli.verify.worker.session import Session
from hora.torch.divided.checks.module_attributes import attributes_of, copied, using_copies
from hora.torch.divided.leaves import has_leaves
from hora.torch.generators import (
    GLOBAL_GENERATORS,
    States,
    current_gpu_generator,
    generator_of,
    get_states,
    set_states,
)
from hora.torch.parts.containers import Path, flatten, replace


class Term(NamedTuple):
    """One tensor that the function has passed to ``batch_mean`` or ``batch_sum``."""

    call: str
    value: torch.Tensor
    weight: float  # the count of batch_mean, or else 1


class Trial:
    """One run of a function.

    Attributes:
        arguments: The positional and the keyword arguments.
        results: The leaves of its result.
        terms: Those of its calls of ``batch_mean`` and ``batch_sum``.
        replay: Its random numbers.
        states: Those of the generators at its end.
    """

    def __init__(
        self, arguments: tuple[list[Any], dict[str, Any]], replay: Replay, whole: Trial | None
    ) -> None:
        self.arguments = arguments
        self.results: dict[Path, Any] = {}
        self.terms: list[Term] = []
        self.replay = replay
        self.states: States = {}
        self._whole = whole

    def has_draws_of(self, other: Trial) -> bool:
        """Returns whether two runs on the same rows have certainly used the same numbers."""
        is_equal = self.replay.missed == other.replay.missed
        return is_equal and self.states == other.states

    def combine(self, call: str, value: Any, count: Any) -> Any:
        """Records the terms. Returns the total of the whole batch, as a constant."""
        weight = 1.0 if count is None else float(count)
        totals = []
        for path, each in flatten(value):
            if each is not None:
                term = Term(call, torch.as_tensor(each), weight)
                known = (self._whole.terms if self._whole else [])[len(self.terms) :]
                totals.append((path, (known[0] if known else term).value.detach().clone()))
                self.terms.append(term)
        return replace(value, totals)


class GeneratorStates:
    """The current states of the global generators and of ``created``."""

    def __init__(self, created: Sequence[Any]) -> None:
        self._created = {str(index): each for index, each in enumerate(created)}
        own = {name: generator_of(each) for name, each in self._created.items()}
        self._generators = GLOBAL_GENERATORS | current_gpu_generator()
        self._generators |= {name: each for name, each in own.items() if each is not None}
        self._states = get_states(self._generators)

    def restore(self) -> None:
        """Gives the generators these states again."""
        set_states(self._generators, self._states)

    def are_current(self) -> bool:
        """Returns whether the generators of ``random`` and NumPy have these states now."""
        return not (self._has_changed("random") or self._has_changed("numpy") or self.advanced())

    def current(self) -> States:
        """Returns the states that the generators have now."""
        return get_states(self._generators)

    def advanced(self) -> list[Any]:
        """Returns the created generators of ``random`` and NumPy that have other states now."""
        others = (x for x in self._created.items() if not isinstance(x[1], torch.Generator))
        return [each for name, each in others if self._has_changed(name)]

    def _has_changed(self, name: str) -> bool:
        return bool(self._generators[name].get_state() != self._states[name])


class Trials:
    """Runs a function from the state that the models and generators had at the construction.

    Attributes:
        generators: That state of the generators.
    """

    def __init__(
        self, session: Session, function: Callable[..., Any], created: Sequence[Any]
    ) -> None:
        self.generators = GeneratorStates(created)
        self._session = session
        self._function = function
        self._attributes = copied(attributes_of(session.models.modules()))

    def for_evaluation(self) -> Trials:
        """Returns a copy in whose runs no module is in training mode."""
        result = copy.copy(self)
        result._attributes = {x: y | {"training": False} for x, y in self._attributes.items()}
        return result

    def run(
        self,
        args: Sequence[Any],
        kwargs: dict[str, Any],
        whole: Trial | None = None,
        rows: Sequence[int] = (),
        total: int = 0,
    ) -> Trial | None:
        """Returns None if the function raises. Leaves the generators as the function does.

        With ``whole``, the arguments have only these of its ``total`` rows.
        """
        given = list(args), kwargs
        trial = Trial(given, Replay(whole.replay if whole else None, rows, total), whole)
        args, kwargs = replace(given, [(path, _detached(x)) for path, x in flatten(given)])
        self.generators.restore()
        try:
            # The hooks keep these tensors from an activation checkpoint around the call.
            hooks = torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda x: x)
            with self._running(trial), hooks:
                trial.results = results_of(self._function(*args, **kwargs))
            trial.states = self.generators.current()
        except Exception:  # the divided call reports an error of the script
            return None
        return trial

    @contextmanager
    def _running(self, trial: Trial) -> Iterator[None]:
        session = self._session
        session.trial, session.replay = trial, trial.replay
        try:
            with using_copies(self._attributes):
                yield
        finally:
            session.trial = session.replay = None


def results_of(result: Any) -> dict[Path, Any]:
    """Returns the leaves of a function's result, by the keys of their paths."""
    return {_keys(path): value for path, value in flatten(result, has_leaves)}


def _keys(path: Path) -> Path:
    return tuple(each._replace(position=0) for each in path)


def _detached(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.detach().requires_grad_(value.requires_grad).clone()
    return value.copy() if isinstance(value, numpy.ndarray) else value
