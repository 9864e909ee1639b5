"""The goals for the time that communication adds to a training step.

The *added time* is the time of a step, minus that of the step without communication in the same
turn. Each of the two ranks has its own half of the cores.
"""

from __future__ import annotations

import functools
import itertools
from contextlib import ExitStack
from dataclasses import replace

from benchmarks.goals import models, paired, scaling_steps
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.paired import Estimate, Figures, Samples
from benchmarks.goals.results import (
    DDP_ON_GLOO,
    KEPT,
    NO_COMMUNICATION,
    OPTIMIZER,
    RETURNED,
    WITHOUT_TLS,
)
from benchmarks.goals.scaling_goals import check_difference
from benchmarks.goals.step_timing import PAIRS, Schedule, start_job, start_jobs, time_steps

LAYOUTS = {"one host": 1, "two hosts": 2}
GRADIENT_COUNTS = (400, 4000)
QUICK_GRADIENT_COUNTS = (4, 40)
GRADIENT_SCHEDULE = Schedule(turns=30, warmup_steps=5, pause_s=0.005)
SMALL_MODEL_STEPS = 5  # per turn; a single one is too short to be precise
TRANSFER_SCHEDULE = Schedule(turns=80, warmup_steps=3, pause_s=0.005)
FREED_MEMORY_SCHEDULE = Schedule(turns=60, warmup_steps=3)
# The largest added time of a transfer, as a multiple of that of DDP on Gloo.
TRANSFER_LIMITS = {WITHOUT_TLS: 0.75, "hora": 1.4}


def added_times(times: Samples, divisor: int = 1) -> Samples:
    """Returns the added time of each library in each turn, divided by ``divisor``."""
    local = times[NO_COMMUNICATION]
    return {
        name: [(step - alone) / divisor for step, alone in zip(steps, local, strict=True)]
        for name, steps in times.items()
        if name != NO_COMMUNICATION
    }


def record_means(bench: Bench, table: str, case: str, times: Samples) -> Figures:
    """Records and returns the means of ``times``, with their intervals and their differences."""
    figures = Figures(times, PAIRS)
    margins = {name: paired.estimate(each).margin for name, each in times.items()}
    bench.record(table, case, figures, margins=margins)
    return figures


def record_estimates(
    bench: Bench, table: str, case: str, estimates: dict[str, Estimate], unit: str
) -> None:
    means = {name: each.mean for name, each in estimates.items()}
    margins = {name: each.margin for name, each in estimates.items()}
    bench.record(table, case, means, unit, margins=margins)


def measure_gradient_costs(bench: Bench, hosts: int) -> dict[str, dict[int, Samples]]:
    """Returns the added times per gradient, by table and by the number of gradients.

    The models of both sizes share the turns, so that their difference has an interval too.
    """
    libraries = ("hora", OPTIMIZER, DDP_ON_GLOO, NO_COMMUNICATION)
    counts = QUICK_GRADIENT_COUNTS if bench.is_quick else GRADIENT_COUNTS
    started = {}
    with emulated(bench, Setup(hosts=hosts)) as network, ExitStack() as stack:
        start = functools.partial(start_jobs, ranks_per_host=2 // hosts, divides_cores=True)
        for count in counts:
            jobs = stack.enter_context(start(bench, network, libraries))
            for name, job in jobs.items():
                job.call(scaling_steps.prepare_real, models.tiny_layers_workload(count))
                started[f"{count}, {name}"] = job
        repetitions = {f"{min(counts)}, {name}": SMALL_MODEL_STEPS for name in jobs}
        steps = time_steps(bench, started, replace(GRADIENT_SCHEDULE, repetitions=repetitions))
    return {
        table: {n: added_times({x: times[f"{n}, {x}"] for x in jobs}, n) for n in counts}
        for table, times in (("gradient-time", steps.seconds), ("gradient-cpu", steps.thread_cpu_s))
    }


@goal("T12", LAYOUTS)
def time_added_per_gradient(bench: Bench) -> None:
    """Wall time, and CPU time of the script's thread, that each gradient adds to a step."""
    for layout in filter(bench.selects, LAYOUTS):
        for table, by_count in measure_gradient_costs(bench, LAYOUTS[layout]).items():
            for count, added in by_count.items():
                figures = record_means(bench, table, f"{layout}, {count:,} parameters", added)
                check_difference(bench, figures, "hora", DDP_ON_GLOO)
            (few, small), (many, large) = by_count.items()
            growth = {name: paired.difference(large[name], small[name]) for name in small}
            record_estimates(bench, table, f"{layout}, {many:,} minus {few:,}", growth, "s")
            for name in (name for name in ("hora", OPTIMIZER) if name in growth):
                lower_s = growth[name].mean - growth[name].margin
                bench.at_most(f"{name}, growth, lower end of the interval", lower_s, 0, "s")


@goal("T13")
def time_added_by_transfer(bench: Bench) -> None:
    """Time that 50 MB of gradients add to a step, on two hosts with a link of 10 Gbit/s."""
    libraries = (*TRANSFER_LIMITS, DDP_ON_GLOO, NO_COMMUNICATION)
    workload = models.DIGITS if bench.is_quick else models.SHORT_TRANSFORMER
    with (
        emulated(bench, Setup(hosts=2, mbit=10_000)) as network,
        start_jobs(bench, network, libraries, divides_cores=True) as started,
    ):
        for job in started.values():
            job.call(scaling_steps.prepare_real, workload)
        added = added_times(time_steps(bench, started, TRANSFER_SCHEDULE).seconds)
    record_means(bench, "transfer-time", "50 MB, 10 Gbit/s", added)
    if gloo := added.pop(DDP_ON_GLOO, None):
        ratios = {name: paired.ratio(each, gloo) for name, each in added.items()}
        record_estimates(bench, "transfer-time", f"over that of {DDP_ON_GLOO}", ratios, "×")
        for name in (name for name in TRANSFER_LIMITS if name in ratios):
            limit = TRANSFER_LIMITS[name]
            bench.at_most(f"{name}, added time over Gloo's", ratios[name].mean, limit)


@goal("T15")
def effect_of_freed_memory(bench: Bench) -> None:
    """The transformer's step of T11, if glibc keeps freed memory and if it returns it."""
    workload = models.DIGITS if bench.is_quick else models.TRANSFORMER
    libraries = ("hora", DDP_ON_GLOO)
    started = {}
    with emulated(bench, Setup(hosts=2, mbit=10_000)) as network, ExitStack() as stack:
        start = functools.partial(start_job, bench, network, divides_cores=True)
        for library, memory in itertools.product(libraries, (KEPT, RETURNED)):
            job = stack.enter_context(start(library, keeps_freed_memory=memory == KEPT))
            job.call(scaling_steps.prepare_real, workload)
            started[f"{library}, {memory}"] = job
        steps = time_steps(bench, started, FREED_MEMORY_SCHEDULE)
    for library in libraries:
        names = {memory: f"{library}, {memory}" for memory in (KEPT, RETURNED)}
        seconds = {memory: steps.seconds[name] for memory, name in names.items()}
        faults = {memory: steps.page_faults[name] for memory, name in names.items()}
        bench.record("freed-memory", f"{library}, page faults", Figures(faults, []), unit="")
        bench.record("freed-memory", f"{library}, time", Figures(seconds, [(KEPT, RETURNED)]))
