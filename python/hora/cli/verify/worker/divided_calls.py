"""Compares each call of ``data_parallel`` with the undivided function on the whole arguments.

The undivided function runs first, and draws the random numbers of the reference. The pieces repeat
those numbers, and the script continues with the generators that the undivided function has left.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

import torch

from hora import runtime
from hora.cli.verify.records import SharedGenerator, Surplus
from hora.cli.verify.worker import padding, shared_noise
from hora.cli.verify.worker.call_evidence import DividedCall, Experiments, piece_rows
from hora.cli.verify.worker.replay import Replay
from hora.cli.verify.worker.seeds import created_generators, identity
from hora.cli.verify.worker.session import Session
from hora.cli.verify.worker.sketches import byte_count
from hora.cli.verify.worker.trials import GeneratorStates, Trials, results_of
from hora.errors import HoraError, UsageError
from hora.torch.divided.arguments.arguments import Arguments
from hora.torch.divided.arguments.fields import without_fields
from hora.torch.divided.balancing.division import Division
from hora.torch.divided.call import Call, runs_undivided
from hora.torch.divided.leaves import has_leaves
from hora.torch.divided.observer import Definition, PieceArguments
from hora.torch.divided.options import dim_of
from hora.torch.generators import generator_of
from hora.torch.operations.gather_scatter import allgather
from hora.torch.parts.containers import flatten, replace
from hora.torch.parts.divided_field import DividedField
from hora.torch.parts.part import equal_sizes


def install(session: Session) -> None:
    """Observes ``data_parallel``. On one rank, the function runs undivided, also with a mask."""
    if not session.task.keeps_noise:
        Call.observer = _Calls(session)


class _Calls:
    """Implements ``Observer``."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._check: _Check | None = None  # of the running call

    def wrap(
        self, shared: Definition, function: Callable[..., Any], divided: Callable[..., Any]
    ) -> Callable[..., Any]:
        session = self._session
        session.uses_data_parallel = True
        created = functools.cache(created_generators)  # those at the function's first call

        def checked(*args: Any, **kwargs: Any) -> Any:
            if session.trial is not None:
                return function(*args, **kwargs)
            if session.task.size == 1:
                return _run_undivided(session, shared, function, (args, kwargs))
            if session.has_ended or runs_undivided(shared.history):
                return divided(*args, **kwargs)
            with session.computation.divided_call():
                check = _Check(session, shared, function, created(), (args, kwargs))
                self._check = check
                try:
                    return check.run(divided)
                finally:
                    self._check = session.replay = None
                    check.after.restore()

        return checked

    def pieces(
        self, arguments: Arguments, division: Division, pieces: list[PieceArguments]
    ) -> Iterable[PieceArguments]:
        if self._check is None:
            return pieces
        return self._check.with_replays(arguments, division, pieces)

    def undivided_total(self, call: str, value: Any, count: Any) -> Any:
        trial = self._session.trial
        return value if trial is None else trial.combine(call, value, count)


def _name_of(shared: Definition) -> str:
    return shared.name.partition(".")[2]


def _run_undivided(
    session: Session, shared: Definition, function: Callable[..., Any], given: tuple[Any, Any]
) -> Any:
    """Records the use of a result's padding, which a fill value can hide in a divided call."""
    args, kwargs = without_fields(given)
    found = None
    if shared.options.padded_results and torch.is_grad_enabled():
        with suppress(UsageError):  # the run on several ranks reports it
            arguments = Arguments(shared.options, shared.signature, args, kwargs)
            found = arguments.read_masks(arguments.count_rows())
    result = function(*args, **kwargs)
    if found is not None:
        padding.watch_results(session, _name_of(shared), shared.options, found, results_of(result))
    return result


def _all_rows(field: DividedField) -> torch.Tensor:
    """Returns the rows that ``parallel_loader`` has left on the ranks. Collective."""
    size = equal_sizes(len(field), field.ranks)[runtime.rank()]
    return allgather(field.own_rows[:size], "hora_verify.field")


class _Check:
    """The comparison of one call. Its construction runs the undivided function. Collective.

    Attributes:
        after: The generators after the undivided function.
    """

    def __init__(
        self,
        session: Session,
        shared: Definition,
        function: Callable[..., Any],
        created: list[Any],
        given: tuple[Any, Any],
    ) -> None:
        self._session, self._function, self._given = session, function, given
        self._name, self._options = _name_of(shared), shared.options
        leaves = flatten(given, has_leaves)
        fields = [(path, each) for path, each in leaves if isinstance(each, DividedField)]
        self._wholes = {id(each): _all_rows(each) for _, each in fields}
        whole_arguments = replace(given, [(path, self._wholes[id(x)]) for path, x in fields])
        values = (each for _, each in leaves)
        self._generators = created + [each for each in values if generator_of(each) is not None]
        self._trials = Trials(session, function, self._generators)
        with session.computation.whole_function():
            self._whole = self._trials.run(*whole_arguments)
        self.after = GeneratorStates(self._generators)
        self._divided: tuple[Arguments, Division] | None = None
        self._has_other_draws = False
        self._of_rows: list[Any] = []  # the generators from which a piece has drawn for its rows

    def run(self, divided: Callable[..., Any]) -> Any:
        """Makes the divided call, and records how it differs from the undivided function."""
        session = self._session
        try:
            result = divided(*self._given[0], **self._given[1])
        except Exception as error:
            if not isinstance(error, HoraError) and (experiments := self._experiments()):
                session.hint = experiments.explain_error()
            raise
        assert self._divided is not None
        arguments, division = self._divided
        session.step.largest_call = max(session.step.largest_call, division.part.total)
        if experiments := self._experiments():
            results = results_of(result)
            padding.watch_results(session, self._name, self._options, arguments.padding, results)
            experiments.record(session, results, has_other_draws=self._has_other_draws)
            self._record_shared_generators(arguments)
            if torch.is_grad_enabled():
                out_dims = self._options.out_dims
                rows = [x for path, x in results.items() if dim_of("", out_dims, path) is not None]
                session.step.whole_bytes[Surplus.RESULTS] += byte_count(rows)
        return result

    def with_replays(
        self, arguments: Arguments, division: Division, pieces: list[PieceArguments]
    ) -> Iterator[PieceArguments]:
        """Yields the arguments of each piece, after it has prepared the piece's random numbers."""
        self._divided, whole, part = (arguments, division), self._whole, division.part
        for piece, own in zip(division.pieces, pieces, strict=True):
            self._trials.generators.restore()
            replay = None
            if whole is not None and part.total:
                replay = Replay(whole.replay, piece_rows(division, piece), part.total)
            self._session.replay = replay
            yield own
            self._session.replay = None
            has_missed = replay is not None and bool(replay.missed)
            self._has_other_draws |= has_missed or not self.after.are_current()
            if whole is not None and replay is not None and 0 < part.size < part.total:
                self._of_rows += shared_noise.torch_generators_of_rows(whole.replay, replay)
                used = self._trials.generators.advanced()
                self._of_rows += (each for each in self.after.advanced() if each in used)

    def _experiments(self) -> Experiments | None:
        if self._whole is None or self._divided is None or not self._divided[1].part.total:
            return None
        arguments, division = self._divided
        leaves = [
            x._replace(value=self._wholes.get(id(x.value), x.value)) for x in arguments.leaves
        ]
        call = DividedCall(self._name, self._options, arguments, leaves, division)
        return Experiments(call, self._trials, self._whole)

    def _record_shared_generators(self, arguments: Arguments) -> None:
        session = self._session
        for generator in {identity(x): x for x in self._of_rows}.values():
            if shared_noise.is_own(generator, arguments.leaves, self._options.in_dims):
                continue
            if isinstance(generator, torch.Generator):
                seed = generator.initial_seed()
            elif self._name in session.step.call_differences:  # no piece repeats these numbers
                self._trials.generators.restore()
                seed = session.generators.own_state(generator)
            else:
                continue
            name = shared_noise.describe(generator, self._function, session)
            session.step.shared_generators.add(SharedGenerator(self._name, name, seed))
