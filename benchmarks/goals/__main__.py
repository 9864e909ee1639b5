"""Measures the performance goals. `make bench` runs it with --publish.

    python -m benchmarks.goals [GOAL[:ROW]...] [--publish | --quick | --seconds S] [--output FILE]

A GOAL may also be a suite; the default measures every published table. ROW selects the rows whose
names contain that text, as in T11:ResNet-18. Each row is saved as soon as it is measured, and
replaces its whole table if that is of another commit or machine. The files *_goals.py define the
goals, and report.py publishes the saved figures. The exit status is 1 if a measurement failed.
A missed goal is not a failure.
"""

from __future__ import annotations

import argparse
import functools
import os
import signal
import sys
import time
from pathlib import Path
from types import ModuleType

from benchmarks.goals import (
    algorithm_goals,
    autocast_goals,
    balance_goals,
    cluster_goals,
    data_parallel_goals,
    gpu_goals,
    gpu_step_goals,
    host_goals,
    many_core_goals,
    network_goals,
    origins,
    packing_goals,
    parallel_loader_goals,
    recovery_goals,
    report,
    results,
    scaling_goals,
    staging_goals,
    step_cost_goals,
)
from benchmarks.goals.measure import Bench, GoalFunction
from benchmarks.goals.paired import MIN_TURNS
from benchmarks.goals.scaling_steps import SYNCHRONIZED
from benchmarks.goals.step_timing import LIBRARIES


def goals_of(*modules: ModuleType) -> dict[str, GoalFunction]:
    """Returns the functions of ``modules`` that are marked as goals, by their codes."""
    values = (value for module in modules for value in vars(module).values())
    return {value.goal_code: value for value in values if hasattr(value, "goal_code")}


# Each suite saves the figures that a page shows in results/SUITE.json.
SUITES = {
    "comparisons": goals_of(
        scaling_goals,
        step_cost_goals,
        packing_goals,
        staging_goals,
        many_core_goals,
        network_goals,
        cluster_goals,
        host_goals,
        recovery_goals,
    ),
    "data_parallel": goals_of(balance_goals, data_parallel_goals),
    "loading": goals_of(parallel_loader_goals),
    "autocast": goals_of(autocast_goals),
    "algorithms": goals_of(algorithm_goals),
    "gpu": goals_of(gpu_goals),
    "gpu_steps": goals_of(gpu_step_goals),
}
GOALS = {name: goal for goals in SUITES.values() for name, goal in goals.items()}
# The rows that the manual shows, in the order of its tables. They take three hours or more.
PUBLISHED = [
    *SUITES["data_parallel"],
    *SUITES["loading"],
    *SUITES["autocast"],
    *(
        "T16",
        "T14",
        "T11",
        "T2",
        "T1:4 hosts",
        "T8",
        "T9",
        "T7:ResNet-50",
        "T10",
        "N6:Switch",
        "T15",
    ),
    *("R2:`Trainer`, lost rank", "T5:`wrap_optimizer`, digits", "T5:DDP, digits"),
    *("T5:28 MB MLP", "H1:MLP, AdamW", "H1:GPT", "B2", "S1", "S2", "A2"),
    *("N1:CUBIC", "N2:CUBIC", "N3:8 hosts, CUBIC", "N4:CUBIC", "N9", "N7", "N5", "T3"),
    *("H5", "H3", "C4"),
]
CHOICES = ", ".join([*SUITES, *GOALS])
OPTIONAL_LIBRARIES = [
    name
    for name, library in LIBRARIES.items()
    if library.api and name != "hora" and (name == results.REFERENCE or not library.is_reference)
]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python -m benchmarks.goals",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "goals", nargs="*", default=PUBLISHED, metavar="GOAL", help=f"any of {CHOICES}"
    )
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--publish", action="store_true", help="update the saved figures and pages")
    mode.add_argument("--quick", action="store_true", help="only test that each measurement runs")
    mode.add_argument("--seconds", type=float, metavar="S", help="time each row for S seconds")
    parser.add_argument(
        "--output", type=Path, metavar="FILE", help="save all rows in this JSON file"
    )
    parser.add_argument(
        "--reference-python",
        metavar="PYTHON",
        default="",
        help="an interpreter with hora 0.6 or later. Between hosts, each variant of hora then also "
        "runs on that version. Without it, only H5 and T5 compare with an earlier hora, "
        "and build it, except with --publish",
    )
    parser.add_argument(
        "--turns", type=int, metavar="N", help="timed steps per library between hosts, and kills"
    )
    parser.add_argument(
        "--omit",
        action="append",
        default=[],
        choices=OPTIONAL_LIBRARIES,
        metavar="LIBRARY",
        help="omit a library from the steps between hosts, except in T10; repeatable: %(choices)s. "
        f"'{results.REFERENCE}' omits every variant on the earlier version, also on one host",
    )
    parser.add_argument(
        "--profile", action="store_true", help="print the CPU time of each thread in T14"
    )
    args = parser.parse_args()
    args.goals = [name for each in args.goals for name in SUITES.get(each, [each])]
    for name, _, selection in (each.partition(":") for each in args.goals):
        if name not in GOALS:
            parser.error(f"unknown goal {name!r}. Choose from {CHOICES}")
        rows = GOALS[name].goal_rows
        if selection and not any(selection in row for row in rows):
            fix = (
                f"Choose from {'; '.join(rows)}" if rows else f"It runs as a whole, so pass {name}"
            )
            parser.error(f"{name} has no row {selection!r}. {fix}")
    if args.turns is not None and args.turns < MIN_TURNS:
        parser.error(f"--turns: {args.turns} gives no interval. Pass at least {MIN_TURNS}")
    if args.reference_python and not os.access(args.reference_python, os.X_OK):
        parser.error(f"--reference-python: {args.reference_python} is not an executable file")
    if args.publish and not args.reference_python:  # no page shows these
        args.omit += [results.REFERENCE, SYNCHRONIZED]
    return args


def save(args: argparse.Namespace, code: str, run: str, tables: results.Tables) -> None:
    """Saves and publishes rows of the goal ``code``, as far as the arguments ask for that."""
    if args.output:
        results.save(args.output, tables, run)
    if args.publish and tables.keys() & origins.PUBLISHED_TABLES:
        suite = next(suite for suite, goals in SUITES.items() if code in goals)
        results.save(results.path_of(suite), tables, run, origins.PUBLISHED_TABLES)
        report.publish(changed=tables)


def main() -> int:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # also removes the emulated hosts
    if args.publish:  # published results use default settings
        for variable in [name for name in os.environ if name.startswith(("HORA_", "OMP_"))]:
            del os.environ[variable]
    bench = Bench(
        args.quick,
        args.seconds,
        args.reference_python,
        turns=args.turns,
        omitted=args.omit,
        prints_profiles=args.profile,
    )
    run = results.describe_run()
    summary = []
    first_start = time.monotonic()
    with bench:
        for name in args.goals:
            code, _, selection = name.partition(":")
            print(f"{name}: {GOALS[code].__doc__}", flush=True)
            start = time.monotonic()
            bench.on_record = functools.partial(save, args, code, run)
            outcome = bench.measure(GOALS[code], selection)
            summary.append(f"{name} {outcome.status} ({time.monotonic() - start:.0f} s)")
            print(summary[-1], end="\n\n", flush=True)
    print(*summary, f"Finished after {time.monotonic() - first_start:.0f} s", sep="\n")
    return int(bench.has_failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
