"""Times hora and its baselines in alternating turns, so that noise affects all of them alike."""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

from benchmarks.cluster.ranks import JobError, Ranks
from benchmarks.goals import worker
from benchmarks.goals.jobs import JobPool, JobSpec, launch_parent
from benchmarks.goals.paired import Figures, Samples
from benchmarks.goals.peers import UnavailableError
from benchmarks.goals.results import KIB, REFERENCE, Row, Tables, format_value

TURN_S = 0.02  # approximate length of a turn, unless MIN_CALLS take longer
MIN_CALLS = 2
MIN_ROUNDS = 5

GoalFunction = Callable[["Bench"], None]


def goal(code: str, rows: Sequence[str] = ()) -> Callable[[GoalFunction], GoalFunction]:
    """Marks a function of a file ``*_goals.py`` as a goal. Its docstring is the goal's title.

    Args:
        code: The name of the goal on the command line and in the output, such as "H3".
        rows: The rows that the command line can select. The goal asks ``Bench.selects`` for each.
    """

    def mark(function: GoalFunction) -> GoalFunction:
        function.goal_code = code
        function.goal_rows = list(rows)
        return function

    return mark


@dataclass(frozen=True)
class Variant:
    """One side of a comparison. On each rank of ``job``, ``make_call(*args)`` returns the call."""

    name: str
    make_call: Callable[..., worker.Call | worker.InPlaceCall]
    args: tuple[Any, ...]
    job: JobSpec = field(default_factory=JobSpec)


class Timer:
    """Collects the samples of one variant: the mean time per call of each turn's slowest rank."""

    def __init__(self, job: Ranks, variant: Variant) -> None:
        self.samples: list[float] = []
        self._job = job
        self._index = job.call(worker.prepare, variant.make_call, *variant.args)[0]
        self._calls = MIN_CALLS

    def take_turn(self) -> None:
        self.samples.append(max(self._job.call(worker.time_calls, self._index, self._calls)))
        self._calls = max(MIN_CALLS, int(TURN_S / statistics.median(self.samples[-5:])))


@dataclass
class Outcome:
    """The figures that a goal has recorded, and the states of its checks and parts."""

    tables: Tables = field(default_factory=dict)
    states: set[str] = field(default_factory=set)

    @property
    def status(self) -> str:
        return next((x for x in ("FAILED", "MISSED", "incomplete") if x in self.states), "holds")


class Bench(ExitStack):
    """Measures goals, one at a time, and prints their figures and checks.

    As a context manager, it stops the processes of ``parent`` on exit.

    Attributes:
        is_quick: Sizes and repetitions are only large enough to test a measurement.
        reference_python: An interpreter with the earlier version of hora, or "".
        turns: Overrides the number of turns between hosts, and of kills.
        omitted: The libraries that take no turns between hosts.
        prints_profiles: Goals that measure the CPU time of each thread print it.
        on_record: Receives each row as soon as it is measured.
        jobs: The jobs of the current goal.
        has_failed: A job failed or computed a wrong result.
    """

    def __init__(
        self,
        is_quick: bool = False,
        seconds: float | None = None,
        reference_python: str = "",
        *,
        turns: int | None = None,
        omitted: Sequence[str] = (),
        prints_profiles: bool = False,
    ) -> None:
        super().__init__()
        self.is_quick = is_quick
        self.reference_python = reference_python
        self.turns = turns
        self.omitted = omitted
        self.prints_profiles = prints_profiles
        self.on_record: Callable[[Tables], None] = lambda _: None
        self.jobs = JobPool()
        self.has_failed = False
        self._seconds = seconds  # overrides the duration of every row
        self._outcome = Outcome()
        self._selection = ""
        self._parents: dict[tuple[str, ...], Ranks] = {}

    def measure(self, function: GoalFunction, selection: str = "") -> Outcome:
        """Runs the rows of a goal whose names contain ``selection``, and stops its jobs."""
        self._selection = selection
        self._outcome = Outcome()
        self.jobs = JobPool()
        with self.part(), self.jobs:
            function(self)
        return self._outcome

    def selects(self, case: str) -> bool:
        """Returns whether the current goal should measure a row."""
        return self._selection in case

    def parent(self, is_reference: bool, *variables: str) -> Ranks | None:
        """Returns the process that forks ranks for all goals, or None if this process does.

        Args:
            is_reference: Whether the ranks have the earlier version of hora.
            *variables: Assignments that must precede the start of the interpreter.
        """
        if not (is_reference or variables):
            return None
        key = (self.reference_python if is_reference else sys.executable, *variables)
        if key not in self._parents or not self._parents[key].connections:
            parent = self._parents[key] = self.enter_context(launch_parent(*key))
            if is_reference:
                print(f"{'':14}{REFERENCE}: {parent.call(worker.describe_hora)[0]}", flush=True)
        return self._parents[key]

    @contextmanager
    def part(self) -> Iterator[None]:
        """Reports a block that fails or cannot run here, and lets the goal continue after it."""
        try:
            yield
        except UnavailableError as error:
            self._note("incomplete", str(error))
        except JobError as error:
            self.has_failed = True
            self._note("FAILED", str(error))

    def record(
        self,
        table: str,
        case: str,
        values: dict[str, float],
        unit: str = "s",
        *,
        margins: dict[str, float] | None = None,
    ) -> None:
        """Prints and keeps a table's row, with the differences if ``values`` are ``Figures``."""
        differences = values.differences if isinstance(values, Figures) else {}
        row = Row(dict(values), unit, differences=differences, margins=margins or {})
        self._outcome.tables.setdefault(table, {})[case] = row
        intervals = {name: f" ± {format_value(x, unit)}" for name, x in row.margins.items()}
        figures = ", ".join(
            f"{name} {format_value(x, unit)}{intervals.get(name, '')}" for name, x in values.items()
        )
        print(f"{'':14}{table}, {case}: {figures}".replace("`", ""), flush=True)
        for name, others in differences.items():
            texts = (f"{other}: {x.in_percent_of(values[other])}" for other, x in others.items())
            print(f"{'':16}{name} against {'; '.join(texts)}", flush=True)
        self.on_record({table: {case: row}})

    def at_most(self, case: str, value: float, limit: float, unit: str = "×") -> None:
        self._check(value <= limit, case, value, f"≤ {format_value(limit, unit)}", unit)

    def at_least(self, case: str, value: float, limit: float, unit: str = "×") -> None:
        self._check(value >= limit, case, value, f"≥ {format_value(limit, unit)}", unit)

    def _check(self, holds: bool, case: str, value: float, target: str, unit: str) -> None:
        text = f"{case}: {format_value(value, unit)} (target {target})".replace("`", "")
        self._note("holds" if holds else "MISSED", text)

    def _note(self, state: str, text: str) -> None:
        self._outcome.states.add(state)
        print(f"  {state:12}{text}", flush=True)

    def size(self, nbytes: int) -> int:
        """Returns the size at which a row of ``nbytes`` is measured in this run."""
        return min(nbytes, 64 * KIB) if self.is_quick else nbytes

    def times(
        self, variants: Sequence[Variant], seconds: float, pairs: Sequence[tuple[str, str]] = ()
    ) -> Figures:
        """Interleaves the variants for about ``seconds``, and returns the median time of each.

        Of several variants with the same name, the fastest counts. The result has the differences
        of ``pairs``. By default, the first variant is compared with each other one.
        """
        jobs = [self.jobs.get(variant.job) for variant in variants]
        try:
            timers = [Timer(*each) for each in zip(jobs, variants, strict=True)]
            for timer in timers:  # the first turn only calibrates
                timer.take_turn()
            if not self.is_quick:
                self._interleave(timers, self._seconds or seconds)
        finally:
            for job in set(jobs):
                if job.connections:
                    job.call(worker.release)
        samples: Samples = {}
        for variant, timer in zip(variants, timers, strict=True):
            previous = samples.get(variant.name, timer.samples)
            samples[variant.name] = min(previous, timer.samples, key=statistics.median)
        first, *others = samples
        return Figures(samples, pairs or [(first, x) for x in others], statistics.median)

    @staticmethod
    def _interleave(timers: list[Timer], seconds: float) -> None:
        for timer in timers:
            timer.samples.clear()
        rounds = 0
        deadline = time.monotonic() + seconds
        while rounds < MIN_ROUNDS or time.monotonic() < deadline:
            for timer in timers[:: -1 if rounds % 2 else 1]:
                timer.take_turn()
            rounds += 1
