"""Compares each call of ``data_parallel`` with the undivided function on the whole arguments.

The undivided function runs first, and draws the random numbers of the reference. The pieces repeat
those numbers, and the script continues with the generators that the undivided function has left.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from hora import runtime
from hora.cli.verify.worker.call_evidence import Experiments, piece_rows
from hora.cli.verify.worker.replay import Replay
from hora.cli.verify.worker.seeds import created_generators
from hora.cli.verify.worker.session import Session
from hora.cli.verify.worker.trials import GeneratorStates, Trials, results_of
from hora.torch.divided.arguments import Arguments
from hora.torch.divided.call import Call
from hora.torch.divided.division import Division
from hora.torch.divided.observer import Definition, PieceArguments
from hora.torch.divided.options import Options
from hora.torch.divided.scope import enclosing_span
from hora.torch.divided.tracing import is_recorded


def install(session: Session) -> None:
    """Observes ``data_parallel``. On one rank, the function runs undivided, also with a mask."""
    if not session.task.keeps_noise:
        Call.observer = _Calls(session)


class _Calls:
    """Implements ``Observer``."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._check: _Check | None = None  # of the running call
        self._created: dict[str, list[Any]] = {}  # the generators at each function's first call

    def wrap(
        self, shared: Definition, function: Callable[..., Any], divided: Callable[..., Any]
    ) -> Callable[..., Any]:
        session, name, options = self._session, shared.name.partition(".")[2], shared.options
        session.uses_data_parallel = True

        def checked(*args: Any, **kwargs: Any) -> Any:
            if session.trial is not None or session.task.size == 1:
                return function(*args, **kwargs)
            is_divided = runtime.is_initialized() and enclosing_span() is None
            if not is_divided or session.has_ended or is_recorded(shared.history):
                return divided(*args, **kwargs)
            if name not in self._created:
                self._created[name] = created_generators()
            self._check = check = _Check(session, function, self._created[name], args, kwargs)
            try:
                result = divided(*args, **kwargs)
                check.compare(name, options, result)
            finally:
                self._check = session.replay = None
                check.after.restore()
            return result

        return checked

    def pieces(
        self, arguments: Arguments, division: Division, pieces: list[PieceArguments]
    ) -> Iterable[PieceArguments]:
        if self._check is None:
            return pieces
        self._check.divided = arguments, division
        return self._check.with_replays(pieces)

    def undivided_total(self, call: str, value: Any, count: Any) -> Any:
        trial = self._session.trial
        return value if trial is None else trial.combine(call, value, count)


class _Check:
    """The comparison of one call. Its construction runs the undivided function.

    Attributes:
        after: The generators after the undivided function.
        divided: The arguments and the division of the call, once it has them.
    """

    def __init__(
        self,
        session: Session,
        function: Callable[..., Any],
        created: list[Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        self._session = session
        self._trials = Trials(session, function, created)
        self._whole = self._trials.run(args, kwargs)
        self._has_other_draws = False
        self.after = GeneratorStates(created)
        self.divided: tuple[Arguments, Division] | None = None

    def with_replays(self, pieces: list[PieceArguments]) -> Iterator[PieceArguments]:
        """Yields the arguments of each piece, after it has prepared the piece's random numbers."""
        assert self.divided is not None
        division = self.divided[1]
        for piece, arguments in zip(division.pieces, pieces, strict=True):
            self._trials.generators.restore()
            replay = None
            if self._whole is not None and division.part.total:
                replay = Replay(
                    self._whole.replay, piece_rows(division, piece), division.part.total
                )
            self._session.replay = replay
            yield arguments
            self._session.replay = None
            has_missed = replay is not None and replay.has_missed
            self._has_other_draws |= has_missed or not self.after.are_current()

    def compare(self, name: str, options: Options, result: Any) -> None:
        """Records how the result of the divided call differs from the undivided one."""
        assert self.divided is not None
        session, (arguments, division) = self._session, self.divided
        session.step.largest_call = max(session.step.largest_call, division.part.total)
        if self._whole is not None and division.part.total:
            experiments = Experiments(self._trials, self._whole, options, arguments, division)
            experiments.record(
                session, name, results_of(result), has_other_draws=self._has_other_draws
            )
