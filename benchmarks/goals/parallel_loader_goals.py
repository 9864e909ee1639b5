"""The goals for ``parallel_loader``, beside DDP with ``DistributedSampler`` and the same workers.

hora and glibc have their default settings.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

from benchmarks.cluster.ranks import Ranks
from benchmarks.goals import loading_steps, scaling_steps, simulated_ranks
from benchmarks.goals import parallel_loader_steps as steps
from benchmarks.goals.jobs import JobSpec
from benchmarks.goals.measure import Bench, Variant, goal
from benchmarks.goals.network_goals import Setup, emulated
from benchmarks.goals.paired import Figures, Samples
from benchmarks.goals.parallel_loader_steps import (
    ARROW,
    CLASSIFICATION,
    LOSS_INSIDE,
    LOSS_OUTSIDE,
    TENSORS,
    Task,
)
from benchmarks.goals.results import (
    DDP_NEXT,
    DDP_ON_GLOO,
    DIVIDED,
    LOADERS,
    PARALLEL,
    PARALLEL_DIVIDED,
    TOGETHER,
    WHOLE_LOADER,
)
from benchmarks.goals.step_cost_goals import record_estimates
from benchmarks.goals.step_timing import Schedule, Steps, start_job, time_steps

PAIRS = [(name, DDP_ON_GLOO) for name in LOADERS[1:]]
SCHEDULE = Schedule(turns=5, warmup_steps=1)  # each of its steps is a pass
QUICK_SIZES = {"steps": 2, "rows": 2, "pixels": 16}
MAX_OVER_DDP = {PARALLEL: 1.3, PARALLEL_DIVIDED: 1.15}
MAX_ADDED_S = 1e-3
MAX_SIMULATED_S = 10e-3
SIMULATED_RANKS = {f"{ranks:,} ranks": ranks for ranks in (2, 1000)}
SIMULATED_STEPS = 40  # of an epoch of ImageNet on 1,000 ranks


@dataclass(frozen=True)
class Case:
    """A task and its job."""

    task: Task
    ranks: int = 2  # of all hosts together
    variants: tuple[str, ...] = LOADERS
    mbit: int = 0  # of the link between two hosts, or 0 for one host

    @property
    def name(self) -> str:
        job = f"{self.mbit // 1000} Gbit/s" if self.mbit else f"{self.ranks} ranks"
        return f"{self.task.kind}, {job}"


def _by_name(*cases: Case) -> dict[str, Case]:
    return {case.name: case for case in cases}


# The larger jobs omit the variants whose whole batches take too much time or memory on one machine.
ONE_HOST_CASES = _by_name(
    Case(Task()),
    Case(Task(), 8, (DDP_ON_GLOO, PARALLEL, PARALLEL_DIVIDED)),
    Case(Task(), 16, (DDP_ON_GLOO, PARALLEL_DIVIDED)),
    Case(Task(LOSS_INSIDE, steps=2)),
    Case(Task(LOSS_OUTSIDE, steps=2), variants=(DDP_ON_GLOO, PARALLEL_DIVIDED)),
)
TWO_HOST_CASES = _by_name(
    *(
        Case(task, mbit=mbit)
        for task in (Task(), Task(LOSS_INSIDE, steps=2))
        for mbit in (1000, 10_000)
    )
)


@contextmanager
def image_folder() -> Iterator[str]:
    """Yields a folder with JPEG files."""
    with tempfile.TemporaryDirectory() as folder:
        loading_steps.write_images(folder)
        yield folder


def sized(bench: Bench, task: Task) -> Task:
    """Returns the task with the sizes of this run."""
    return replace(task, **QUICK_SIZES) if bench.is_quick else task


def measure(bench: Bench, case: Case, folder: str) -> tuple[Steps, dict[str, float]]:
    """Returns the figures of each variant per step, and the peak memory of its mean rank."""
    task, hosts = sized(bench, case.task), 2 if case.mbit else 1
    memory: dict[Ranks, float] = {}

    def run_pass(job: Ranks, pause_s: float) -> list[scaling_steps.Sample]:
        samples = job.call(steps.run_at, time.monotonic() + pause_s)
        memory[job] = statistics.fmean(job.call(steps.peak_megabytes))
        return samples

    def per_step(samples: Samples) -> Samples:
        return {name: [x / task.steps for x in each] for name, each in samples.items()}

    with emulated(bench, Setup(hosts, case.mbit)) as network, ExitStack() as stack:
        started = {}
        for name in case.variants:
            library = DDP_ON_GLOO if name == DDP_ON_GLOO else DIVIDED
            job = start_job(
                bench,
                network,
                library,
                case.ranks // hosts,
                divides_cores=True,
                keeps_freed_memory=False,
            )
            started[name] = stack.enter_context(job)
            started[name].call(steps.prepare, task, name, folder)
        passes = time_steps(bench, started, SCHEDULE, run_pass)
    figures = {name: per_step(each) for name, each in vars(passes).items() if name != "checksums"}
    return Steps(**figures), {name: memory[job] for name, job in started.items()}


def check_against_ddp(bench: Bench, subject: str, figures: dict[str, float], name: str) -> None:
    ratio = figures[name] / figures[DDP_ON_GLOO]
    bench.at_most(f"{name}, {subject} over DDP's", ratio, MAX_OVER_DDP[name])


@goal("L1", ONE_HOST_CASES)
def loading_on_one_host(bench: Bench) -> None:
    """CPU time and memory of a rank and its worker, with JPEG files and a trivial model."""
    with image_folder() as folder:
        for row in filter(bench.selects, ONE_HOST_CASES):
            case = ONE_HOST_CASES[row]
            figures, memory = measure(bench, case, folder)
            cpu_s = Figures(figures.cpu_s, PAIRS)
            bench.record("loader-cpu", row, cpu_s)
            bench.record("loader-memory", row, memory, "MB")
            if case.task.kind == CLASSIFICATION:
                check_against_ddp(bench, "CPU time", cpu_s, PARALLEL_DIVIDED)
                check_against_ddp(bench, "memory", memory, PARALLEL_DIVIDED)
                if case.ranks == 8:
                    check_against_ddp(bench, "CPU time", cpu_s, PARALLEL)


@goal("L2", TWO_HOST_CASES)
def loading_on_two_hosts(bench: Bench) -> None:
    """Time and traffic of a step with JPEG files and a trivial model, with 1 and 10 Gbit/s."""
    with image_folder() as folder:
        for row in filter(bench.selects, TWO_HOST_CASES):
            figures, _ = measure(bench, TWO_HOST_CASES[row], folder)
            bench.record("loader-hosts", row, Figures(figures.seconds, PAIRS))
            bench.record("loader-bytes", row, Figures(figures.megabytes, ()), "MB")


@goal("L3", (TENSORS, ARROW))
def time_added_to_small_batches(bench: Bench) -> None:
    """Time that parallel_loader adds to a batch of 64 samples in memory, on two ranks."""
    for source in filter(bench.selects, (TENSORS, ARROW)):
        with bench.part():
            job = JobSpec(packages=("Datasets",) if source == ARROW else ())
            variants = [Variant(x, steps.next_batch, (x, source), job) for x in LOADERS]
            times = bench.times(variants, seconds=5, pairs=PAIRS)
            bench.record("loader-small", source, dict(times))
            added = {name: each[DDP_ON_GLOO] for name, each in times.differences.items()}
            if added.pop(WHOLE_LOADER, None):
                record_estimates(bench, "loader-small-added", source, added, "s")
            for name, each in added.items():
                bench.at_most(f"{name}, added to DDP's time", each.mean, MAX_ADDED_S, "s")


@goal("L4")
def loading_on_simulated_ranks(bench: Bench) -> None:
    """CPU time of next and a divided call on 1,000 simulated ranks, without the transfer."""
    job = bench.jobs.get(JobSpec(ranks=(1,)))
    task = sized(bench, Task(steps=SIMULATED_STEPS))
    with image_folder() as folder:
        for row, ranks in SIMULATED_RANKS.items():
            (times,) = job.call(simulated_ranks.times_per_step, ranks, task, folder)
            times[TOGETHER] = sum(times.values())
            (times[DDP_NEXT],) = job.call(simulated_ranks.ddp_time_per_step, ranks, task, folder)
            bench.record("loader-simulated", row, times)
            bench.at_most(f"next and the call on {row}", times[TOGETHER], MAX_SIMULATED_S, "s")
