"""The goal for hosts with many cores, which benchmarks/cluster/many_cores.c emulates.

The cores, the link and the computation are slower by the same factor. The recorded times are
divided by it.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace

from benchmarks.cluster import many_cores
from benchmarks.cluster.ranks import Ranks
from benchmarks.goals import paired, scaling_steps
from benchmarks.goals.measure import Bench, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.paired import Samples
from benchmarks.goals.results import DDP_ON_GLOO, NO_COMMUNICATION, WITHOUT_TLS
from benchmarks.goals.scaling_steps import Gradients, Sample
from benchmarks.goals.step_cost_goals import record_estimates, record_means
from benchmarks.goals.step_timing import Schedule, start_jobs, time_steps


@dataclass(frozen=True)
class Layout:
    """Hosts with one rank each."""

    hosts: int
    cores: int  # emulated ones; with 0, each host has its share of the real cores
    turns: int = 5

    @property
    def slowdown(self) -> int:
        return many_cores.slowdown(self.hosts * self.cores) if self.cores else 1

    def link_s(self, nbytes: int) -> float:
        """Returns the time in which a host's link carries its share of an allreduce, unpacked."""
        return 2 * (self.hosts - 1) / self.hosts * nbytes * 8 / (LINK_MBIT * 1e6)

    def row(self, case: str) -> str:
        cores = {0: "real cores", 1: "1 core"}.get(self.cores, f"{self.cores} cores")
        return f"{self.hosts} hosts, {cores}, {case}"


ONE_CORE = Layout(2, 1)
EIGHT_CORES = Layout(2, 8)
# The layouts of a group share their hosts and their turns. The last one validates the emulation.
GROUPS = (
    [ONE_CORE, Layout(2, 4), EIGHT_CORES],
    [Layout(4, 4)],
    [Layout(8, 8)],
    [Layout(2, 0, turns=15)],
)
LIBRARIES = ("hora", WITHOUT_TLS, DDP_ON_GLOO, "Horovod", NO_COMMUNICATION)
LINK_MBIT = 25_000
TENSOR_BYTES = 24_000_000
BACKGROUND_TENSORS = 12
POLL_INTERVAL_S = 0.0005
LAYERS = 24
STEP_S = 0.05
PAUSE_S = 0.05
WARMUP_STEPS = 2  # DDP rebuilds its buckets in the second step

BLOCKING = "blocking"
BACKGROUND = "background"
STEP = "step"
# The longest time of each case with 8 cores, as a multiple of its lower bound.
TIME_TARGETS = {BLOCKING: 1.25, BACKGROUND: 1.25, STEP: 1.1}
CASES = list(TIME_TARGETS)
MAX_CPU_GROWTH = 1.1  # from one core to eight


@dataclass(frozen=True)
class Measurement:
    """The turns of one row, by library."""

    seconds: Samples
    cpu_s: Samples  # the mean over the ranks
    threads: dict[str, list[many_cores.ThreadTimes]]  # of rank 0


def prepare(bench: Bench, job: Ranks, layout: Layout, case: str) -> None:
    """Selects a case on the ranks of a job, and warms it up without the slowdown."""
    nbytes = bench.size(TENSOR_BYTES)
    if case == STEP:  # a quarter of a model of ResNet-50's size, and of DDP's buckets
        gradients = Gradients(case, [[nbytes // LAYERS]] * LAYERS, divisor=4)
        step_s = 0 if bench.is_quick else STEP_S * layout.slowdown
        job.call(scaling_steps.prepare_emulated, gradients, step_s, WARMUP_STEPS)
    else:
        tensors = BACKGROUND_TENSORS if case == BACKGROUND else 0
        job.call(scaling_steps.prepare_sum, nbytes, tensors, POLL_INTERVAL_S * layout.slowdown)
        for _ in range(WARMUP_STEPS):
            job.call(scaling_steps.run_at, 0)


def measure_case(
    bench: Bench, started: dict[Layout, dict[str, Ranks]], case: str, warm: set[Ranks]
) -> dict[Layout, Measurement]:
    """Lets all libraries of all layouts take turns with a case, and checks every result.

    ``warm`` collects the jobs that have had their untimed turn with the slowdown.
    """
    if case != STEP:
        started = {
            layout: {name: job for name, job in jobs.items() if name != NO_COMMUNICATION}
            for layout, jobs in started.items()
        }
    layouts = {job: layout for layout, jobs in started.items() for job in jobs.values()}
    threads = defaultdict(list)

    def run_step(job: Ranks, pause_s: float) -> list[Sample]:
        is_emulated = layouts[job].cores > 0
        job.call(scaling_steps.reset)
        if is_emulated:
            job.call(many_cores.slow_down, layouts[job].slowdown)
        samples = job.call(scaling_steps.run_at, time.monotonic() + pause_s)
        if is_emulated:  # the CPU time of the process would include that of the emulation
            ranks = job.call(many_cores.restore_speed)
            threads[job].append(ranks[0])
            samples = [
                replace(sample, cpu_s=sum(map(sum, times.values())))
                for sample, times in zip(samples, ranks, strict=True)
            ]
        job.call(scaling_steps.checksum)
        return samples

    for job, layout in layouts.items():
        prepare(bench, job, layout, case)
    # At full speed, the link was slower than one thread, so hora has not started further ones.
    for job in (job for job in layouts if job not in warm):
        run_step(job, PAUSE_S)
    warm.update(layouts)
    threads.clear()
    schedule = Schedule(max(layout.turns for layout in started), warmup_steps=0, pause_s=PAUSE_S)
    keys = {job: f"{x.row(case)}, {name}" for x in started for name, job in started[x].items()}
    steps = time_steps(bench, {key: job for job, key in keys.items()}, schedule, run_step)
    return {
        layout: Measurement(
            {x: [s / layout.slowdown for s in steps.seconds[keys[job]]] for x, job in jobs.items()},
            {x: steps.cpu_s[keys[job]] for x, job in jobs.items()},
            {x: threads[job] for x, job in jobs.items()},
        )
        for layout, jobs in started.items()
    }


def format_profile(turns: Sequence[many_cores.ThreadTimes]) -> str:
    """Formats the mean CPU time of each thread, grouped by name, with the busiest threads first."""
    parts = []
    for name in sorted(set(itertools.chain(*turns))):
        threads = itertools.zip_longest(*(times.get(name, []) for times in turns), fillvalue=0)
        means = " + ".join(f"{1e3 * statistics.fmean(each):.1f}" for each in threads)
        parts.append(f"{name} {means} ms")
    return ", ".join(parts)


def times_over_bound(
    bench: Bench, layout: Layout, case: str, seconds: Samples
) -> dict[str, paired.Estimate]:
    """Divides each library's time by that of the link, or of the step without communication."""
    if case != STEP:
        bound = [layout.link_s(bench.size(TENSOR_BYTES))] * len(next(iter(seconds.values())))
    elif not (bound := seconds.get(NO_COMMUNICATION, [])):
        return {}
    return {name: paired.ratio(each, bound) for name, each in seconds.items() if each is not bound}


def record_row(bench: Bench, layout: Layout, case: str, measurement: Measurement) -> None:
    row = layout.row(case)
    record_means(bench, "many-cores-time", row, measurement.seconds)
    if ratios := times_over_bound(bench, layout, case, measurement.seconds):
        record_estimates(bench, "many-cores-bound", row, ratios, "×")
    if gloo := measurement.seconds.get(DDP_ON_GLOO):
        others = {name: each for name, each in measurement.seconds.items() if each is not gloo}
        speeds = {name: paired.ratio(gloo, each) for name, each in others.items()}
        record_estimates(bench, "many-cores-speed", row, speeds, "×")
    per_byte = {
        name: paired.estimate([1e9 * cpu_s / bench.size(TENSOR_BYTES) for cpu_s in each])
        for name, each in measurement.cpu_s.items()
    }
    record_estimates(bench, "many-cores-cpu", row, per_byte, "ns/B")
    for name, turns in measurement.threads.items():
        if bench.prints_profiles and turns:
            print(f"{'':16}CPU time on rank 0 of {name}: {format_profile(turns)}", flush=True)


def check_targets(bench: Bench, rows: dict[str, Measurement], case: str) -> None:
    """Checks those targets of a case whose rows were measured."""
    if not (many := rows.get(EIGHT_CORES.row(case))):
        return
    if ratio := times_over_bound(bench, EIGHT_CORES, case, many.seconds).get("hora"):
        bound = "that without communication" if case == STEP else "the link's"
        bench.at_most(f"{EIGHT_CORES.row(case)}, time over {bound}", ratio.mean, TIME_TARGETS[case])
    if one := rows.get(ONE_CORE.row(case)):
        names = [name for name in many.cpu_s if name in one.cpu_s]
        growth = {name: paired.ratio(many.cpu_s[name], one.cpu_s[name]) for name in names}
        title = f"{case}, CPU time with 8 cores over that with 1"
        record_estimates(bench, "many-cores-cpu", title, growth, "×")
        for name in (name for name in ("hora", WITHOUT_TLS) if name in growth):
            bench.at_most(f"{name}, {title}", growth[name].mean, MAX_CPU_GROWTH)


def measure_group(bench: Bench, layouts: Sequence[Layout]) -> None:
    setup = Setup(layouts[0].hosts, mbit=LINK_MBIT // layouts[0].slowdown)
    rows = {}
    warm: set[Ranks] = set()
    with emulated(bench, setup) as network, ExitStack() as stack:
        started = {
            x: stack.enter_context(
                start_jobs(bench, network, LIBRARIES, divides_cores=not x.cores, cores=x.cores)
            )
            for x in layouts
        }
        for case in CASES:
            if selected := {x: jobs for x, jobs in started.items() if bench.selects(x.row(case))}:
                for layout, measurement in measure_case(bench, selected, case, warm).items():
                    rows[layout.row(case)] = measurement
                    record_row(bench, layout, case, measurement)
                check_targets(bench, rows, case)


@goal("T14", [layout.row(case) for layout in itertools.chain(*GROUPS) for case in CASES])
def hosts_with_many_cores(bench: Bench) -> None:
    """Allreduces and a step of 24 MB, on hosts with many emulated cores and 25 Gbit/s."""
    for group in GROUPS:
        if layouts := [x for x in group if any(bench.selects(x.row(case)) for case in CASES)]:
            with bench.part():
                measure_group(bench, layouts)
